package etcdfile

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// storeNode is a key of etcd's v2 store (the key-value store of etcd 2), or a directory if it has
// Children.
type storeNode struct {
	Path                        string
	CreatedIndex, ModifiedIndex uint64
	ExpireTime                  string
	Value                       string
	Children                    map[string]*storeNode
}

// hasNull reports whether a node below n is nil, which JSON's null decodes to.
func (n *storeNode) hasNull() bool {
	for _, child := range n.Children {
		if child == nil || child.hasNull() {
			return true
		}
	}
	return false
}

// v2Store is the JSON form of etcd's v2 store, in which etcd still encodes the membership. Counters
// and the empty history are left out; etcd creates them when it reads the store.
type v2Store struct {
	Root           *storeNode
	CurrentIndex   uint64
	CurrentVersion int

	// Dolmen has additional data that only Dolmen members write and read. Members of etcd ignore
	// the field.
	Dolmen *dolmenExtras `json:",omitempty"`
}

// dolmenExtras describes the database that follows the message of a snapshot.
type dolmenExtras struct {
	SHA256 string // checksum of the whole database file, in hexadecimal
}

const (
	neverExpires = "0001-01-01T00:00:00Z"
	storeVersion = 2
)

func newDirectory(at string) *storeNode {
	return &storeNode{Path: at, ExpireTime: neverExpires, Children: map[string]*storeNode{}}
}

// set creates a key and the directories above it.
func (s *v2Store) set(key, value string) {
	s.CurrentIndex++ // the index counts the changes of the store
	parts := strings.Split(strings.Trim(key, "/"), "/")
	at := s.Root
	for _, name := range parts[:len(parts)-1] {
		next := at.Children[name]
		if next == nil {
			next = newDirectory(path.Join(at.Path, name))
			next.CreatedIndex, next.ModifiedIndex = s.CurrentIndex, s.CurrentIndex
			at.Children[name] = next
		}
		at = next
	}

	at.Children[parts[len(parts)-1]] = &storeNode{
		Path:          key,
		CreatedIndex:  s.CurrentIndex,
		ModifiedIndex: s.CurrentIndex,
		ExpireTime:    neverExpires,
		Value:         value,
	}
}

// EncodeMembers encodes the members, the IDs of removed members, and the cluster's version as a v2
// store. Etcd expects this encoding as the data of a raft snapshot, both in the message that
// announces a snapshot to a member, and in the snapshot file of a member.
//
// A database file follows the message to a member. sum is the SHA-256 of this file, with which the
// receiver checks it. A zero sum is left out. Members of etcd ignore the sum.
func EncodeMembers(v *membership.View, sum [sha256.Size]byte) ([]byte, error) {
	return encodeMembers(v.Members(), v.RemovedIDs(), v.ClusterVersion(), sum)
}

// encodeMembers implements EncodeMembers for given lists, so that tests need no membership.View.
func encodeMembers(
	members []membership.Member, removed []uint64, version string, sum [sha256.Size]byte,
) ([]byte, error) {
	s := &v2Store{Root: newDirectory("/"), CurrentVersion: storeVersion}
	if sum != [sha256.Size]byte{} {
		s.Dolmen = &dolmenExtras{SHA256: hex.EncodeToString(sum[:])}
	}

	// Etcd stores the membership below /0. Its old v2 API stored the users' keys below /1.
	s.Root.Children["0"], s.Root.Children["1"] = newDirectory("/0"), newDirectory("/1")

	for _, m := range members {
		at := path.Join("/0/members", types.ID(m.ID).String())
		attributes, err := json.Marshal(struct {
			PeerURLs  []string `json:"peerURLs"`
			IsLearner bool     `json:"isLearner,omitempty"`
		}{m.PeerURLs, m.IsLearner})
		if err != nil {
			return nil, fmt.Errorf("encode the membership: %w", err)
		}
		s.set(path.Join(at, "raftAttributes"), string(attributes))

		if m.ClientURLs == nil {
			continue // the member has not started yet, and so has not published its name and client URLs
		}
		attributes, err = json.Marshal(struct {
			Name       string   `json:"name,omitempty"`
			ClientURLs []string `json:"clientURLs,omitempty"`
		}{m.Name, m.ClientURLs})
		if err != nil {
			return nil, fmt.Errorf("encode the membership: %w", err)
		}
		s.set(path.Join(at, "attributes"), string(attributes))
	}

	for _, id := range removed {
		s.set(path.Join("/0/removed_members", types.ID(id).String()), "")
	}
	if version != "" {
		s.set("/0/version", version)
	}

	b, err := json.Marshal(s)
	if err != nil {
		return nil, fmt.Errorf("encode the membership: %w", err)
	}
	return b, nil
}

// DecodeMembers returns the membership in a raft snapshot of etcd 3.5 or 3.6. The data of such a
// snapshot is a v2 store, see EncodeMembers. A nil snapshot stands for the beginning of the raft
// log, and gives an empty table.
//
// The table is meant for replaying the later membership changes in a log of etcd 3.5. So it always
// has that version's limit of learners, and rejects the same additions of learners as etcd 3.5 did.
func DecodeMembers(snapshot *raftpb.Snapshot) (*membership.Table, error) {
	s, err := decodeV2Store(snapshot)
	if err != nil {
		return nil, err
	}

	var members []membership.Member
	var removed []uint64
	for name, node := range s.children("members") {
		m, err := decodeStoreMember(name, node)
		if err != nil {
			return nil, fmt.Errorf("%w: member %q: %w", ErrDamagedMessage, name, err)
		}

		// Raft's configuration decides whether the member is a learner, because the store can be
		// wrong. Before etcd 3.5.36, "member update" turned a learner into a voter in the store,
		// but not in raft.
		m.IsLearner = slices.Contains(snapshot.GetMetadata().GetConfState().GetLearners(), m.ID)
		members = append(members, m)
	}

	for name := range s.children("removed_members") {
		id, err := types.IDFromString(name)
		if err != nil {
			return nil, fmt.Errorf("%w: removed member %q: %w", ErrDamagedMessage, name, err)
		}
		removed = append(removed, uint64(id))
	}

	version := ""
	if node := s.children("")["version"]; node != nil { // the key /0/version
		version = node.Value
	}
	return membership.NewTable(etcd35MaxLearners, members, removed, version)
}

// decodeStoreMember decodes the directory of a member in a v2 store. The directory's name is the
// member's ID. The error lists everything that is invalid.
func decodeStoreMember(name string, dir *storeNode) (membership.Member, error) {
	id, err := types.IDFromString(name)

	// Each of the two keys has some fields of the member, as JSON.
	var m membership.Member
	for _, key := range []string{"raftAttributes", "attributes"} {
		if node := dir.Children[key]; node != nil {
			err = errors.Join(err, json.Unmarshal([]byte(node.Value), &m))
		}
	}
	m.ID = uint64(id)
	return m, err
}

// decodeV2Store returns the v2 store in the data of a raft snapshot, or an empty store if snapshot
// is nil. No node of the result is nil.
func decodeV2Store(snapshot *raftpb.Snapshot) (*v2Store, error) {
	if snapshot == nil {
		return &v2Store{Root: newDirectory("/")}, nil
	}

	s := &v2Store{}
	if err := json.Unmarshal(snapshot.GetData(), s); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrDamagedMessage, err)
	}
	if s.Root == nil {
		return nil, fmt.Errorf("%w: it has no v2 store", ErrDamagedMessage)
	}
	if s.Root.hasNull() {
		return nil, fmt.Errorf("%w: a key of its v2 store is null", ErrDamagedMessage)
	}
	return s, nil
}

// etcd35MaxLearners is the maximum number of learners in a cluster of etcd 3.5. Members reject a
// further one when they apply the change.
const etcd35MaxLearners = 1

// children returns the keys in a directory of the membership, which is below /0. name is empty for
// /0 itself.
func (s *v2Store) children(name string) map[string]*storeNode {
	node := s.Root.Children["0"]
	if node != nil && name != "" {
		node = node.Children[name]
	}
	if node == nil {
		return nil
	}
	return node.Children
}

// ErrDamagedMessage is returned for a snapshot message whose data cannot be decoded.
var ErrDamagedMessage = errors.New("the message of the snapshot is damaged")

// DecodeChecksum returns the SHA-256 in the data of a snapshot message, see EncodeMembers. found is
// false if there is none. Dolmen always sends one, so a message without it comes from a member of
// etcd.
func DecodeChecksum(data []byte) (sum [sha256.Size]byte, found bool, err error) {
	if len(data) == 0 { // etcd 3.8 has no v2 store
		return sum, false, nil
	}

	var s struct{ Dolmen *dolmenExtras }
	if err := json.Unmarshal(data, &s); err != nil {
		return sum, false, fmt.Errorf("%w: %w", ErrDamagedMessage, err)
	}
	if s.Dolmen == nil {
		return sum, false, nil
	}
	b, err := hex.DecodeString(s.Dolmen.SHA256)
	if err != nil || len(b) != len(sum) {
		return sum, true, fmt.Errorf("%w: %.80q is no SHA-256", ErrDamagedMessage, s.Dolmen.SHA256)
	}
	return [sha256.Size]byte(b), true, nil
}
