package datadir

import (
	"context"
	"errors"
	"fmt"
	"io/fs"

	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/wal"
)

var (
	// ErrNoEtcdData is the error of InspectEtcd for a directory that is missing or has no database.
	ErrNoEtcdData = errors.New("the directory has no etcd data")

	// ErrBelongsToDolmen is the error of InspectEtcd for a directory of Dolmen.
	ErrBelongsToDolmen = errors.New("the directory already belongs to Dolmen")
)

// EtcdDirectory describes the data directory of an etcd member before a conversion.
type EtcdDirectory struct {
	MemberID, ClusterID uint64
	Members             []membership.Member
	RemovedIDs          []uint64

	// Accounts has the users and roles. It is set if MemberID is.
	Accounts *auth.View

	// ClusterVersion is a version such as "3.5.0". It is empty if it is unknown.
	ClusterVersion string

	// FreeBytes is the free space beside the database, or -1 if it is unknown. NeededBytes is enough
	// for a conversion. Less often suffices, because engines compress the data.
	DatabaseBytes, FreeBytes, NeededBytes int64

	// Problems are the reasons for which a start refuses the directory. They wrap
	// etcdfile.ErrVersion, etcdfile.ErrV2Keys, files.ErrNoRoom or ErrMismatch. If there are any, the
	// other fields may be incomplete.
	Problems []error
}

// inspectAttempts is how often InspectEtcd tries to read a directory. A running etcd may remove a
// segment or a snapshot in the middle of an attempt.
const inspectAttempts = 3

// InspectEtcd checks whether the directory of an etcd member can be converted. It writes nothing
// and takes no lock, so that member may be running. It does not read the keys, and so misses damage
// to them. An error means that the directory could not be read.
func InspectEtcd(ctx context.Context, o Options) (found *EtcdDirectory, err error) {
	d := newDirectory(o)
	switch _, err := o.Files.Stat(d.memberPath(formatFile)); {
	case err == nil:
		return nil, fmt.Errorf("%s: %w", o.DataDir, ErrBelongsToDolmen)
	case !errors.Is(err, fs.ErrNotExist):
		return nil, err
	}
	if err := errors.Join(CheckAccess(o.Files, o.DataDir, o.WALDir), d.checkForeign()); err != nil {
		return nil, err
	}
	if !d.has(etcdDatabase) {
		return nil, fmt.Errorf("%s: %w", o.DataDir, ErrNoEtcdData)
	}

	for range inspectAttempts {
		if found, err = d.inspectEtcd(ctx); err == nil {
			return found, nil
		}
	}
	return nil, err
}

// inspectEtcd is one attempt of InspectEtcd.
func (d *Directory) inspectEtcd(ctx context.Context) (*EtcdDirectory, error) {
	found := &EtcdDirectory{FreeBytes: -1}
	database, err := etcdfile.Peek(ctx, d.memberPath(etcdDatabase))
	switch {
	case errors.Is(err, etcdfile.ErrVersion):
		found.addProblem(err)
		return found, nil
	case err != nil:
		return nil, err
	case !d.HasLog() && database.Index == 0:
		return nil, fmt.Errorf("%s: %w", d.DataDir, ErrNoEtcdData)
	case !d.HasLog():
		found.addProblem(d.checkEtcdLog(&database.Contents))
		return found, nil
	}

	// The end of a log that is being written looks like that of a copy.
	logOptions := wal.Options{Files: d.Files, Copied: true}
	owner, err := readLogOwner(d.logDir, logOptions)
	if err != nil {
		return nil, err
	}
	if database.IsOfEtcd35() {
		layout := NewLayout(d.Files, d.DataDir, d.WALDir)
		members, keys, err := replayV2Store(d.Logger, layout, database.Index, logOptions)
		if err != nil {
			return nil, err
		}
		database.SetMembers(members)
		found.addProblem(keys.CheckEmpty())
	}
	found.MemberID, found.ClusterID = owner.NodeID, owner.ClusterID
	found.Members, found.ClusterVersion = database.MemberList, database.ClusterVersion
	found.RemovedIDs, found.Accounts = database.RemovedIDs, database.Accounts

	found.DatabaseBytes = database.Size
	space, growth, spaceErr := d.spaceAfterConversion()
	if _, free, err := d.Files.Space(d.memberDir); err == nil && spaceErr == nil {
		// A compaction during the import can hold the data twice.
		found.FreeBytes, found.NeededBytes = free, max(2*database.Size+space.Reserve+growth, 0)
	}
	if hasLeftovers := d.has(importDir) || d.has(convertedFile); !hasLeftovers { // a start frees their space
		found.addProblem(d.checkRoomToServe())
	}
	return found, nil
}

func (e *EtcdDirectory) addProblem(err error) {
	if err != nil {
		e.Problems = append(e.Problems, err)
	}
}

// readLogOwner returns the IDs at the beginning of a raft log.
func readLogOwner(dir string, opts wal.Options) (owner wal.Metadata, err error) {
	errFound := errors.New("the metadata")
	_, err = wal.Scan(dir, opts, func(r wal.Record) error {
		if r.Metadata == nil {
			return nil
		}
		owner = *r.Metadata
		return errFound
	})
	if errors.Is(err, errFound) {
		return owner, nil
	}
	return owner, err
}
