package datadir

import (
	"errors"
	"fmt"
	"path/filepath"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/snap"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// EtcdMembers returns the membership after the last entry that is applied in an etcd member's
// database. It returns nil if the database has the right membership itself, as since etcd 3.6, or
// if there is no raft log.
//
// The database of etcd 3.5 can list promoted learners as learners, and can still list removed
// members (etcd#19557). etcd 3.5 takes the membership from its v2 store instead, and saves this
// store in a file *.snap at each checkpoint of the raft log. EtcdMembers reads the members from
// such a file, and then applies the membership changes that follow in the log.
//
// The error is etcdfile.ErrV2Keys if clients have stored data in the v2 store, and
// etcdfile.ErrVersion for etcd 3.4.
func EtcdMembers(lg *zap.Logger, fsys files.System, layout Layout, file *etcdfile.File) (*membership.View, error) {
	if err := file.CheckPosition(); err != nil {
		return nil, err
	}
	isOfEtcd35, err := file.IsOfEtcd35()
	if err != nil {
		return nil, err
	}
	if !isOfEtcd35 || !wal.Exist(fsys, layout.WAL) {
		return nil, nil
	}

	applied, _, err := file.Position()
	if err != nil {
		return nil, err
	}

	members, keys, err := replayV2Store(lg, layout, applied, wal.Options{Files: fsys})
	if err = errors.Join(err, keys.CheckEmpty()); err != nil {
		return nil, err
	}
	return members, nil
}

// replayV2Store returns the members in the v2 store at the index applied, and the keys that clients
// have in it at the end of the raft log.
func replayV2Store(
	lg *zap.Logger, layout Layout, applied uint64, opts wal.Options,
) (*membership.View, etcdfile.V2Keys, error) {
	// Refuse a log that is damaged or does not fit the database, before any of its entries is used.
	if err := wal.VerifyWith(layout.WAL, applied, opts); err != nil {
		return nil, nil, err
	}

	// Start from the v2 store of the newest checkpoint that the database has applied.
	checkpoints, err := wal.Checkpoints(layout.WAL, opts)
	if err != nil {
		return nil, nil, err
	}
	var base wal.Checkpoint
	for _, c := range checkpoints {
		if c.Index <= applied && c.Index > base.Index {
			base = c
		}
	}
	var snapshot *raftpb.Snapshot // nil if the log has all entries
	if base.Index > 0 {
		name := fmt.Sprintf("%016x-%016x.snap", base.Term, base.Index)
		path := filepath.Join(filepath.Dir(layout.EtcdDatabase), name)
		if snapshot, err = snap.Read(lg, path); err != nil {
			return nil, nil, fmt.Errorf("read the members from %s: %w", path, err)
		}
	}
	table, err := etcdfile.DecodeMembers(snapshot)
	if err != nil {
		return nil, nil, err
	}
	keys, err := etcdfile.DecodeV2Keys(snapshot)
	if err != nil {
		return nil, nil, err
	}

	changes, commit, err := readStoreChanges(layout.WAL, base.Index, opts)
	if err != nil {
		return nil, nil, err
	}
	for _, c := range changes {
		if c.client != nil {
			keys.Apply(*c.client, c.index <= max(commit, applied))
		} else if c.index <= applied {
			if err := c.apply(table); err != nil {
				return nil, nil, fmt.Errorf("apply the membership in entry %d: %w", c.index, err)
			}
		}
	}
	return table.CurrentView(), keys, nil
}

// storeChange is the effect of an entry of the raft log on the v2 store. At most one of the
// pointers is set.
type storeChange struct {
	index   uint64
	conf    *raftpb.ConfChange
	request *pb.InternalRaftRequest // sets the cluster version, or the name and client URLs of a member
	client  *state.V2Request
}

// readStoreChanges returns the changes in the log entries after an index, and the log's commit
// index.
func readStoreChanges(dir string, after uint64, opts wal.Options) (changes []storeChange, commit uint64, err error) {
	_, err = wal.Scan(dir, opts, func(r wal.Record) error {
		commit = max(commit, r.HardState.GetCommit())
		if r.Entry == nil || r.Entry.GetIndex() <= after {
			return nil
		}

		// The log can have an index twice, if a new leader has overwritten uncommitted entries. The
		// later record replaces all entries from its index on, so their changes are discarded.
		for len(changes) > 0 && changes[len(changes)-1].index >= r.Entry.GetIndex() {
			changes = changes[:len(changes)-1]
		}

		c, err := decodeStoreChange(r.Entry)
		if err != nil {
			return fmt.Errorf("%s: %w", r, err)
		}
		if c.conf != nil || c.request != nil || c.client != nil {
			changes = append(changes, c)
		}
		return nil
	})
	return changes, commit, err
}

// decodeStoreChange decodes an entry. After an error, c is not valid.
func decodeStoreChange(e *raftpb.Entry) (c storeChange, err error) {
	c.index = e.GetIndex()
	if e.GetType() != raftpb.EntryNormal {
		c.conf = &raftpb.ConfChange{}
		return c, proto.Unmarshal(e.GetData(), c.conf)
	}

	// Empty entries and the frequent kinds of requests do not change the membership.
	if len(e.GetData()) == 0 || state.DecodeFrequent(e.GetData()) != nil {
		return c, nil
	}

	// etcd 3.5 writes the cluster version and the attributes of members as requests of the v2 API.
	req, err := state.DecodeRequest(e.GetData())
	switch {
	case errors.Is(err, state.ErrV2Client):
		client, err := state.ParseV2Request(e.GetData())
		c.client = &client
		return c, err
	case err != nil:
		return c, err
	}

	if req.ClusterVersionSet != nil || req.ClusterMemberAttrSet != nil {
		c.request = req
	}
	return c, nil
}

// apply applies the change to a table. c.conf or c.request must be set.
//
// A change of the raft configuration that cannot be parsed is an error. One that the table rejects
// is skipped, as in etcd.
func (c storeChange) apply(t *membership.Table) error {
	var unused engine.Batch // never committed, because only the table in memory is needed
	switch {
	case c.conf != nil:
		change, err := membership.ParseChange(membership.ChangeKind(c.conf.GetType()), c.conf.GetNodeId(),
			c.conf.GetContext())
		if err != nil {
			return err
		}
		if valid := t.Check(change) == nil; !valid {
			return nil
		}
		return t.Apply(&unused, change)
	case c.request.ClusterVersionSet != nil:
		return t.SetVersion(&unused, c.request.ClusterVersionSet.GetVer())
	}

	set := c.request.ClusterMemberAttrSet
	return t.SetAttributes(&unused, set.GetMember_ID(), set.GetMemberAttributes().GetName(),
		set.GetMemberAttributes().GetClientUrls())
}
