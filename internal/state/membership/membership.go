// Package membership stores the members of the cluster, the IDs of removed members, the cluster
// version and a downgrade in progress.
//
// It is passive and replicated: a Table belongs to the applier and changes only by applied entries,
// in the same order on every member. The table holds one immutable View and replaces it with each
// change, so that readers on other goroutines can keep it. Copying the view is cheap: it has few
// records, which change a few times a year.
package membership

import (
	"cmp"
	"crypto/fips140"
	"crypto/sha1"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

var (
	// ErrRemoved says that the ID belonged to a member that was removed; it can never be used
	// again.
	ErrRemoved = errors.New("membership: member was removed")

	// ErrExists says that a member with the ID already exists.
	ErrExists = errors.New("membership: member exists")

	// ErrNotFound says that no member has the ID.
	ErrNotFound = errors.New("membership: no such member")

	// ErrPeerURLExists says that another member has one of the peer URLs.
	ErrPeerURLExists = errors.New("membership: peer URL belongs to another member")

	// ErrNotLearner says that a member cannot be promoted because it is a voter.
	ErrNotLearner = errors.New("membership: member is not a learner")

	// ErrTooManyLearners says that the cluster already has the maximum number of learners.
	ErrTooManyLearners = errors.New("membership: too many learners")

	// ErrCorrupt says that a stored record or a committed entry cannot be decoded. The member must
	// stop.
	ErrCorrupt = errors.New("membership: corrupt record")
)

// Downgrade is a downgrade of the cluster to the previous minor version.
type Downgrade struct {
	// TargetVersion is "3.6.0", or empty when not Enabled.
	TargetVersion string `json:"target-version"`
	Enabled       bool   `json:"enabled"`
}

// View is the membership at one applied index. It never changes and may be read from any goroutine.
type View struct {
	members   []Member // by ascending ID
	removed   []uint64 // ascending
	version   string
	downgrade Downgrade
	sealed    bool
}

// Members returns the members by ascending ID. The caller must not modify the slice or the slices
// in its members.
func (v *View) Members() []Member { return v.members }

// Member returns the member with the ID and whether there is one. Its slices must not be modified.
func (v *View) Member(id uint64) (Member, bool) {
	i, found := slices.BinarySearchFunc(v.members, id, byID)
	if !found {
		return Member{}, false
	}
	return v.members[i], true
}

// Removed reports whether the ID belonged to a member that was removed.
func (v *View) Removed(id uint64) bool {
	_, found := slices.BinarySearch(v.removed, id)
	return found
}

// RemovedIDs returns the IDs of removed members, which can never be used again, ascending. The
// slice must not be modified.
func (v *View) RemovedIDs() []uint64 { return v.removed }

// ClusterVersion returns the cluster version as "3.7.0", or "" if it is not decided yet.
func (v *View) ClusterVersion() string { return v.version }

// Sealed reports whether the cluster is sealed: no etcd member may join it any more.
func (v *View) Sealed() bool { return v.sealed }

// Downgrade returns the downgrade in progress.
func (v *View) Downgrade() Downgrade { return v.downgrade }

// Member is one member of the cluster. etcd uses its JSON in three places: in its bucket of
// members, between peers, and as the context of a membership change.
type Member struct {
	ID       uint64   `json:"id"`
	PeerURLs []string `json:"peerURLs"`

	// IsLearner says that the member receives the log but has no vote.
	IsLearner bool `json:"isLearner,omitempty"`

	// Name and ClientURLs are empty until the member has started and published them.
	Name       string   `json:"name,omitempty"`
	ClientURLs []string `json:"clientURLs,omitempty"`
}

// Label returns the name of the member, or its ID if it has not published a name.
func (m Member) Label() string {
	if m.Name == "" {
		return strconv.FormatUint(m.ID, 16)
	}
	return m.Name
}

// Started reports whether the member has ever published its name.
func (m Member) Started() bool { return m.Name != "" }

// HasRun reports whether the member has published its client URLs. The names of initial members are
// known before they run.
func (m Member) HasRun() bool { return len(m.ClientURLs) > 0 }

// NewMember returns a member whose ID is derived in the same way as in etcd: the first 8 bytes,
// big-endian, of a SHA-1. Its input is the sorted peer URLs, the token, and the time now in decimal
// Unix seconds, unless it is nil.
//
// For the members of a new cluster, the caller passes the cluster's token and no time, so that each
// of them computes the same IDs. For a member that is added later, it passes the time and no token,
// so that the ID of a removed member is not used again for the same URLs.
func NewMember(name string, peerURLs []string, token string, isLearner bool, now *time.Time) Member {
	urls := slices.Clone(peerURLs)
	slices.Sort(urls)
	text := strings.Join(urls, "") + token
	if now != nil {
		text += strconv.FormatInt(now.Unix(), 10)
	}

	return Member{ID: deriveID([]byte(text)), PeerURLs: urls, IsLearner: isLearner, Name: name}
}

// deriveID returns the first 8 bytes of a SHA-1. The hash protects nothing, and must equal etcd's,
// so it is also used with GODEBUG=fips140=only.
func deriveID(text []byte) uint64 {
	var sum [sha1.Size]byte
	fips140.WithoutEnforcement(func() { sum = sha1.Sum(text) })
	return binary.BigEndian.Uint64(sum[:])
}

// ClusterID derives the ID of a cluster from its initial members, in any order: the first 8 bytes,
// big-endian, of the SHA-1 of their ascending IDs, each in 8 bytes big-endian.
func ClusterID(members []Member) uint64 { return clusterID(members, nil) }

// RestoredClusterID derives the ID of a cluster that is restored from the data of another one, at a
// revision. former has the IDs of all members that the other cluster ever had.
//
// If all members have new IDs, the result is the ID that etcd would give the cluster. But the same
// peer URLs with the same token yield the same member IDs, and ClusterID would return the ID of the
// old cluster. A member of the old cluster that still runs could then connect, and its longer log
// would replace the restored data. Therefore the revision becomes part of the ID in this case. It
// also keeps members apart that were restored from backups of different revisions.
func RestoredClusterID(members []Member, former []uint64, revision int64) uint64 {
	if !slices.ContainsFunc(members, func(m Member) bool { return slices.Contains(former, m.ID) }) {
		return ClusterID(members)
	}
	return clusterID(members, binary.BigEndian.AppendUint64(nil, uint64(revision)))
}

// PointClusterID derives the ID of a cluster that is restored from a point of an archive. Members
// that were restored from different points get different IDs, and do not connect.
func PointClusterID(members []Member, point string) uint64 { return clusterID(members, []byte(point)) }

// clusterID derives the ID of a cluster from its members and from the bytes more, as described for
// ClusterID.
func clusterID(members []Member, more []byte) uint64 {
	ids := make([]uint64, 0, len(members))
	for _, m := range members {
		ids = append(ids, m.ID)
	}
	slices.Sort(ids)

	var text []byte
	for _, id := range ids {
		text = binary.BigEndian.AppendUint64(text, id)
	}
	return deriveID(append(text, more...))
}

func byID(m Member, id uint64) int { return cmp.Compare(m.ID, id) }

// Find returns the member with an ID, or the zero Member and false.
func Find(members []Member, id uint64) (Member, bool) {
	if i := slices.IndexFunc(members, func(m Member) bool { return m.ID == id }); i >= 0 {
		return members[i], true
	}
	return Member{}, false
}

// ChangeKind is the kind of a membership change; its values are those of raftpb.ConfChangeType.
type ChangeKind int32

// The kinds of changes. The promotion of a learner is an AddNode with Promote set.
const (
	AddNode ChangeKind = iota
	RemoveNode
	UpdateNode
	AddLearnerNode
)

// Change is one membership change, as read from the log by ParseChange.
type Change struct {
	Kind ChangeKind

	// ID is the ID of the changed member. For changes other than RemoveNode it equals Member.ID.
	ID uint64

	// Member holds the new data of AddNode, AddLearnerNode and UpdateNode.
	Member Member

	// Promote marks an AddNode as the promotion of the learner with the ID.
	Promote bool

	// MaxLearners is the limit with which all members check an AddLearnerNode. If it is 0, as in the
	// changes of etcd and of Dolmen up to 1.3, each member uses its own.
	MaxLearners int

	// Rejoins is true if a read replica takes the place that it had before it lost its data. Only
	// the proposer knows it.
	Rejoins bool

	// CheckedVoters, if not nil, has the VoterIDs with which the change keeps the quorum. It is not
	// in the log: the leader compares it before it proposes the change.
	CheckedVoters []uint64
}

// Shows reports whether the view includes c, which adds or removes a member.
func (v *View) Shows(c Change) bool {
	_, found := v.Member(c.ID)
	return v.Removed(c.ID) || (found && c.Kind != RemoveNode)
}

// changeContext is the JSON context of a change that adds or promotes a member.
type changeContext struct {
	Member
	IsPromote   bool `json:"isPromote"`
	MaxLearners int  `json:"maxLearners,omitempty"` // Dolmen's own; etcd ignores it
}

// EncodeContext returns the context of the raft message for c, nil for RemoveNode.
func (c Change) EncodeContext() ([]byte, error) {
	switch c.Kind {
	case RemoveNode:
		return nil, nil
	case UpdateNode:
		return encode(c.Member)
	default:
		return encode(changeContext{c.Member, c.Promote, c.MaxLearners})
	}
}

// encode returns the JSON of a stored record or of a context.
func encode(v any) ([]byte, error) {
	b, err := json.Marshal(v)
	if err != nil {
		return nil, fmt.Errorf("membership: encode: %w", err)
	}
	return b, nil
}

// decodeContext parses the context of a committed membership change. Error: ErrCorrupt.
func decodeContext(context []byte) (c changeContext, err error) {
	if err := json.Unmarshal(context, &c); err != nil {
		return changeContext{}, fmt.Errorf("%w: context of a membership change: %w", ErrCorrupt, err)
	}
	return c, nil
}

// ParseChange parses a committed membership change. The arguments are the type, the node ID and the
// context of its raftpb.ConfChange. The initial members of a cluster are AddNode changes too.
//
// Error: ErrCorrupt if the kind is unknown, or if the context cannot be decoded or has a member
// with another ID. No member proposes such a change, so this member must stop.
func ParseChange(kind ChangeKind, id uint64, context []byte) (Change, error) {
	c := Change{Kind: kind, ID: id}
	switch kind {
	case RemoveNode:
		return c, nil
	case AddNode, AddLearnerNode, UpdateNode: // these have a context, which is parsed below
	default:
		return Change{}, fmt.Errorf("%w: membership change of unknown kind %d for member %x", ErrCorrupt, kind, id)
	}

	decoded, err := decodeContext(context)
	if err != nil {
		return Change{}, err
	}
	c.Member, c.MaxLearners = decoded.Member, decoded.MaxLearners
	c.Promote = decoded.IsPromote && kind != UpdateNode // an update never promotes, whatever its context says
	if c.Member.ID != id {
		return Change{}, fmt.Errorf("%w: membership change for member %x carries member %x", ErrCorrupt,
			id, c.Member.ID)
	}
	return c, nil
}
