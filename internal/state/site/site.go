// Package site defines the role of a cluster that is one of two sites, and the log entries by which
// a standby copies its source. Package state applies the entries, and package standby proposes
// them.
//
// A cluster that is only followed has no Record. It gets one when it hands over its role or is
// fenced.
package site

import (
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// Role says whether a site accepts writes, and why not. It is empty without a Record.
type Role string

// The roles of a site.
const (
	Primary Role = "primary" // accepts writes
	Standby Role = "standby" // follows the other site
	Fenced  Role = "fenced"  // was replaced by the other site after a disaster
	Drill   Role = "drill"   // was a standby, and accepts writes beside its source
)

// Record is the replicated state of a site. A published Record never changes. Package standby has
// the table of its transitions. Earlier releases store a Record with fields that they do not know,
// but drop these when they change it.
type Record struct {
	// ID is random. Unlike the ID of a cluster, it does not survive a restore.
	ID    string    `json:"id"`
	Role  Role      `json:"role"`
	Since time.Time `json:"since"` // when the site got its role
	Other Address   `json:"other"`

	// Version counts all changes of the record. Tenure counts those after which earlier data from
	// the source must not be applied any more.
	Version uint64 `json:"version"`
	Tenure  uint64 `json:"tenure"`

	// Epoch counts the take-overs of both sites. Of two writable sites, the higher one wins.
	Epoch uint64 `json:"epoch"`
	// Canceled is the epoch of the last switch that this site has given up, or 0.
	Canceled uint64 `json:"canceled,omitempty"`

	// Lineage counts the copies that have replaced the data by another history.
	Lineage uint64 `json:"lineage"`

	// Fork is the last revision that both sites share, or 0 if they have not diverged or it is
	// unknown. JumpedTo is the revision at which this site went on after a disaster, or in a drill.
	Fork     int64 `json:"fork,omitempty"`
	JumpedTo int64 `json:"jumped_to,omitempty"`

	// OtherRevision is a revision of the site that has fenced this one, or the last one of a discarded
	// drill. A later jump must exceed it.
	OtherRevision int64 `json:"other_revision,omitempty"`

	// Flag is the last value of --standby-of that has set the endpoints of Other.
	Flag string `json:"flag,omitempty"`

	// Aside names the member and the file with the data that the last change of Lineage replaced.
	Aside string `json:"aside,omitempty"`

	// SourceLocks are those that the leader has last seen at its source, or nil.
	SourceLocks *Locks `json:"source_locks,omitempty"`

	// Siblings are the other sites that may take over from the source.
	Siblings []Address `json:"siblings,omitempty"`

	// BeforeDrill is set while the data has the writes of a drill, and the site is not primary.
	BeforeDrill *SavedData `json:"before_drill,omitempty"`

	// Promoted is the data with which a planned switch has made this site the primary.
	Promoted *Fingerprint `json:"promoted,omitempty"`
	// Deleted has the deletions of a fenced etcd after a planned switch.
	Deleted Deletions `json:"deleted,omitzero"`

	Following Following `json:"following,omitzero"`
}

// SavedData is a snapshot file in the data directory of one member.
type SavedData struct {
	Member   uint64    `json:"member,string"`
	File     string    `json:"file"`
	Place    string    `json:"place"` // the path and the member, for people
	Revision int64     `json:"revision"`
	Time     time.Time `json:"time"`
	Stopped  string    `json:"stopped,omitempty"` // Following.Stopped at that time
}

// Fingerprint differs after each change of keys, leases or users.
type Fingerprint struct {
	Revision      int64  `json:"revision"`
	Leases        uint64 `json:"leases,string"` // a hash of their IDs
	UsersRevision uint64 `json:"users_revision"`
	UsersEnabled  bool   `json:"users_enabled,omitempty"`
}

// Deletions counts the keys that a fenced etcd has deleted, and that the new site still had.
type Deletions struct {
	Through int64    `json:"through"` // the last revision of etcd that was read
	Count   int      `json:"count,omitempty"`
	Keys    [][]byte `json:"keys,omitempty"` // the first ones
	// HasGap is true if etcd has compacted some revisions before they were read.
	HasGap bool `json:"gap,omitempty"`
}

// Address identifies a site. Only Endpoints is known before the first contact.
type Address struct {
	Endpoints []string `json:"endpoints,omitempty"`
	Cluster   uint64   `json:"cluster,omitempty,string"`
	ID        string   `json:"id,omitempty"` // of its Record, if it has one
	// IsEtcd is also true for a release of Dolmen that does not know sites.
	IsEtcd bool `json:"etcd,omitempty"`
}

// String names the site for people.
func (a Address) String() string {
	if a.Cluster == 0 {
		return strings.Join(a.Endpoints, ",")
	}
	return fmt.Sprintf("cluster %x at %s", a.Cluster, strings.Join(a.Endpoints, ","))
}

// Following is the part of a Record that only a standby has.
type Following struct {
	// NeedsCopy is true while the data is not the source's. IsEmpty is also true if there is none.
	NeedsCopy bool `json:"needs_copy,omitempty"`
	IsEmpty   bool `json:"empty,omitempty"`

	// IsRootOnly is true while the users may differ from the source's.
	IsRootOnly bool `json:"root_only,omitempty"`

	// HasYielded is true from when this site hands over its role until it sees the other one in it.
	// IsSwitching is true at the other site, once that has stopped the writes here.
	HasYielded  bool `json:"yielded,omitempty"`
	IsSwitching bool `json:"switching,omitempty"`

	// IsProbed asks the leader to show that it follows, before a switch begins.
	IsProbed bool `json:"probed,omitempty"`
	// Claimed is the epoch for which this site is about to stop the source's writes, or 0.
	Claimed uint64 `json:"claimed,omitempty"`
	// IsPaused is true while a new primary checks that it may still cancel its switch.
	IsPaused bool `json:"paused,omitempty"`
	// IsCanceled is true from when this site gives up a switch until the source accepts writes.
	IsCanceled bool `json:"canceled,omitempty"`

	// IsSourceFenced is true if another site has fenced the source, as far as is known.
	IsSourceFenced bool `json:"source_fenced,omitempty"`

	// Stopped is the reason why the standby waits for its operator, or empty.
	Stopped string `json:"stopped,omitempty"`

	Mark Mark `json:"mark,omitzero"`

	// SourceUsers is set only in a drill. It is the last auth revision of the source whose changes
	// the drill has taken over, or 0.
	SourceUsers uint64 `json:"source_users,omitempty"`

	// BeganWithUsers is true in a drill that began with authentication. IsClosed is true while the
	// source of another drill has authentication, which that drill cannot take over.
	BeganWithUsers bool `json:"began_with_users,omitempty"`
	IsClosed       bool `json:"closed,omitempty"`
}

// Mark is a position that the source has had. A later position must continue it.
type Mark struct {
	Time     time.Time `json:"time"`
	Term     uint64    `json:"term"`
	Index    uint64    `json:"index"`
	Revision int64     `json:"revision"`
	Voters   []uint64  `json:"voters"`
}

// Exists reports whether the cluster has ever been a site.
func (r *Record) Exists() bool { return r.Role != "" }

// IsWritable reports whether the site accepts the writes of clients, and ends leases.
func (r *Record) IsWritable() bool { return r.Role != Standby && r.Role != Fenced }

// ServesAll reports whether the site's role refuses no request for keys.
func (r *Record) ServesAll() bool { return r.IsWritable() && !r.Following.IsClosed }

// Follows reports whether the site has a copy of its source, and applies the source's changes.
func (r *Record) Follows() bool {
	return r.Role == Standby && !r.Following.NeedsCopy && r.Following.Stopped == ""
}

// SharesLeases reports whether the site has taken over from etcd in a planned switch. The fenced
// etcd then has the same leases, and its clients can still renew them.
func (r *Record) SharesLeases() bool {
	return r.Role == Primary && len(r.Other.Endpoints) > 0 && r.Fork != 0 && r.JumpedTo <= r.Fork
}

// DrillStart returns the revision that has the keys with which a drill began. A drill that 1.5 has
// begun has no jump.
func (r *Record) DrillStart() int64 { return max(r.Fork, r.JumpedTo) }

// RoleError rejects a request because of the site's role. The request has had no effect.
type RoleError string

// Error implements error.
func (r RoleError) Error() string { return "dolmen: " + string(r) }

// CheckWritable returns a RoleError unless the site accepts writes and renewals.
func (r *Record) CheckWritable() error {
	switch r.Role {
	case Standby:
		return RoleError(fmt.Sprintf("this cluster is a read-only standby; write to its source, %v", r.Other))
	case Fenced:
		return RoleError(fmt.Sprintf("this cluster is fenced, because %v has taken over; use that one", r.Other))
	}
	if r.Following.IsClosed {
		return RoleError("this drill serves no keys, because its source has turned authentication on; " +
			"end the drill with dolmen cluster follow")
	}
	return nil
}

// CheckCurrent returns a RoleError if the site gets no more changes, and so serves neither watches
// nor linearizable reads.
func (r *Record) CheckCurrent() error {
	switch {
	case r.Role == Fenced, r.Following.IsClosed:
		return r.CheckWritable()
	case r.Following.Stopped != "":
		return RoleError("this standby has stopped following, and serves only serializable reads: " +
			r.Following.Stopped)
	}
	return nil
}

// FenceID is the member ID under which an alarm fences etcd. No member has this ID, so
// lifting the fence clears no member's own alarm.
const FenceID = 0x6d6972726f72

// signedFenceTag is the upper half of each SignedFenceID.
const signedFenceTag = 0x646f6c6d

// SignedFenceID returns the member ID of a second alarm, which tells which site has fenced etcd for
// which epoch. id is that of the site's Record. The last byte is from the epoch.
func SignedFenceID(id string, epoch uint64) uint64 {
	return signedFenceTag<<32 | uint64(crc32.ChecksumIEEE([]byte(id))<<8) | epoch&0xff
}

// IsFence reports whether an alarm with the member ID is a fence.
func IsFence(member uint64) bool { return member == FenceID || member>>32 == signedFenceTag }

// Keys in engine.TableCluster. Keys with ChunkPrefix hold a copy that is not installed yet.
const (
	RecordKey   = "site"
	ChunkPrefix = "site-copy/"
)

// EngineKey returns the key of the Record in an engine.
func EngineKey() []byte { return engine.TableKey(engine.TableCluster, []byte(RecordKey)) }

// DecodeRecord decodes a Record from its JSON.
func DecodeRecord(data []byte) (*Record, error) {
	r := &Record{}
	if err := json.Unmarshal(data, r); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrMalformed, err)
	}
	switch r.Role {
	case Primary, Standby, Fenced, Drill:
		return r, nil
	}
	return nil, fmt.Errorf("%w: unknown role %q", ErrMalformed, r.Role)
}

// Load returns the Record in an engine, or the zero Record.
func Load(sn engine.Snapshot) (*Record, error) {
	data, err := sn.Get(EngineKey())
	if errors.Is(err, engine.ErrNotFound) {
		return &Record{}, nil
	}
	if err != nil {
		return nil, fmt.Errorf("site: load: %w", err)
	}
	return DecodeRecord(data)
}
