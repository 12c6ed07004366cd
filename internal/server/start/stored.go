package start

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// Stored is the part of a member's data with which a start compares the settings.
type Stored struct {
	Identity
	Members           *membership.View
	HasAuthentication bool
}

// ReadStored reads the engine and the raft log of a Dolmen member, which may be running.
func ReadStored(cfg *config.Config) (*Stored, error) {
	at := datadir.NewLayout(files.OS(), cfg.DataDir, cfg.WALDir)
	stored := &Stored{}
	replayed, applied, err := stored.readEngine(at, cfg.MaxLearners)
	if err != nil {
		return nil, err
	}

	// The last changes may be only in the log. The end of a log that is being written looks like
	// that of a copy.
	var changes []*raftpb.Entry
	_, err = wal.Scan(at.WAL, wal.Options{Files: files.OS(), Copied: true}, func(r wal.Record) error {
		if r.Metadata != nil {
			stored.Identity = Identity{Member: r.Metadata.NodeID, Cluster: r.Metadata.ClusterID}
		}
		if r.Entry.GetIndex() <= applied {
			return nil
		}

		// An entry replaces those with the same or a higher index.
		changes = slices.DeleteFunc(changes, func(e *raftpb.Entry) bool { return e.GetIndex() >= r.Entry.GetIndex() })
		if r.Entry.GetType() == raftpb.EntryConfChange {
			changes = append(changes, proto.CloneOf(r.Entry))
		} else if req, err := state.DecodeRequest(r.Entry.GetData()); err == nil { // else it is no request
			isOn := stored.HasAuthentication || req.GetAuthEnable() != nil
			stored.HasAuthentication = isOn && req.GetAuthDisable() == nil
		}
		return nil
	})
	if err != nil {
		return nil, err
	}

	err = replayed.replayRange(changes, applied, consensus.LastIndex(changes))
	stored.Members = replayed.table.CurrentView()
	return stored, err
}

// readEngine sets s.HasAuthentication from the files of the engine. It returns the membership in
// them, and the index of the last entry that they reflect.
func (s *Stored) readEngine(at datadir.Layout, maxLearners int) (_ *replayedMembership, applied uint64, err error) {
	format, err := datadir.ReadFormat(files.OS(), at.Format)
	if err != nil {
		return nil, 0, err
	}
	const mayBeInUse = true
	eng, err := engines.OpenReadOnly(format.Engine, at.Engine, mayBeInUse)
	if errors.Is(err, fs.ErrNotExist) { // the engine has not been flushed yet
		table, err := membership.NewTable(maxLearners, nil, nil, "")
		return &replayedMembership{table: table}, 0, err
	}
	if err != nil {
		return nil, 0, fmt.Errorf("open the engine for reading: %w", err)
	}
	defer func() { err = errors.Join(err, eng.Close()) }()

	last, err := state.DurableApplied(eng)
	if err != nil {
		return nil, 0, err
	}
	sn, err := eng.Snapshot()
	if err != nil {
		return nil, 0, err
	}
	defer func() { err = errors.Join(err, sn.Close()) }()

	users, err := auth.Load(sn)
	if err != nil {
		return nil, 0, err
	}
	s.HasAuthentication = users.CurrentView().Enabled()
	table, err := membership.Load(sn, maxLearners)
	return &replayedMembership{table: table, conf: last.ConfState}, last.Index, err
}
