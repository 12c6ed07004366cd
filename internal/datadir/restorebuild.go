package datadir

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// buildMember writes all files of the member into temporary directories (buildDir and buildLogDir),
// from which commit moves them into place. After an error the result is invalid, and finish
// removes the files that were written.
func (r *restore) buildMember(ctx context.Context, file *etcdfile.File) (*Restored, error) {
	// d is a Directory whose paths are the build directories instead of the final ones.
	d := newDirectory(r.Options)
	d.memberDir, d.logDir = r.buildDir(), r.buildLogDir()
	eng, err := d.openEngineIn(engineDir, nil) // nil: no callback for fatal errors of the engine
	if err != nil {
		return nil, err
	}
	contents, err := r.importSnapshot(ctx, file, eng)
	if err = errors.Join(err, eng.Close()); err != nil {
		return nil, err
	}

	// Each member is restored separately, but all must get the same cluster ID. So the ID is
	// derived from the initial members and from the restored state.
	restored := &Restored{Contents: contents}
	if r.opts.Point != "" { // the point ID names the restored state
		restored.Cluster = membership.PointClusterID(r.opts.Members, r.opts.Point)
	} else {
		// formerIDs has all members that the old cluster ever had. RestoredClusterID needs them to
		// avoid the ID of that cluster.
		formerIDs := slices.Concat(contents.Conf.GetVoters(), contents.Conf.GetLearners(), contents.RemovedIDs)
		restored.Cluster = membership.RestoredClusterID(r.opts.Members, formerIDs, contents.Revision)
	}

	// These three steps are independent, and each runs even if another has failed.
	err = errors.Join(r.createLog(d, restored.Cluster), r.writeArchiveNotes(), r.writeRecord(contents))
	if err != nil {
		return nil, err
	}
	if r.opts.Founding != nil { // the member runs with --join
		founding := r.opts.Founding(contents.MemberList)
		if err := files.WriteJSON(r.Files, FoundingPath(r.buildDir()), founding); err != nil {
			return nil, err
		}
	}
	return restored, d.writeFormat(Format{Product: product, Format: firstFormat, Engine: r.Engine, Log: r.note.ID})
}

// writeRecord records the restore for the audit log of the new member.
func (r *restore) writeRecord(contents *etcdfile.Contents) error {
	record := RestoreRecord{Time: time.Now().UTC(), Point: r.opts.Point, Revision: contents.Revision}
	if len(r.opts.ArchiveNotes) == 0 { // otherwise the snapshot is a temporary file
		record.Snapshot = r.opts.Snapshot
	}
	return files.WriteJSON(r.Files, filepath.Join(r.buildDir(), restoredFile), record)
}

// writeArchiveNotes writes the files that tell the new member's continuous backup from which
// archived state it was restored. It does nothing unless the restore is from an archive.
func (r *restore) writeArchiveNotes() error {
	if len(r.opts.ArchiveNotes) == 0 {
		return nil
	}

	dir := filepath.Join(r.buildDir(), backupDir)
	if err := r.makeDir(dir); err != nil {
		return err
	}
	for name, note := range r.opts.ArchiveNotes {
		if err := files.WriteJSON(r.Files, filepath.Join(dir, name), note); err != nil {
			return err
		}
	}
	return nil
}

// importSnapshot copies the data of the snapshot into the engine, and adds the initial members
// instead of the old ones. It flushes the engine. After an error the caller must discard the engine
// and the result, so it does no harm that the flush also follows a failed commit.
//
// In the result, the counts Members and Removed describe the new cluster. MemberList, RemovedIDs
// and Conf still describe the cluster in which the snapshot was made.
func (r *restore) importSnapshot(
	ctx context.Context, file *etcdfile.File, eng engine.Engine,
) (*etcdfile.Contents, error) {
	// As with etcdutl, the applied index is the number of initial members, see Restore.
	at := state.Applied{Index: uint64(len(r.opts.Members)), Term: restoredTerm, ConfState: r.confState()}
	contents, err := file.Import(ctx, eng, etcdfile.ImportOptions{
		Position:   &at,
		NewCluster: true,
		ChooseBump: r.chooseBump,
		Progress:   r.opts.progressFunc("restoring", file.Size()),
	})
	if err != nil {
		return nil, err
	}

	// The import has left out the old members. Add the initial members to the empty table.
	sn, err := eng.Snapshot()
	if err != nil {
		return nil, err
	}
	table, err := membership.Load(sn, r.opts.MaxLearners)
	if err = errors.Join(err, sn.Close()); err != nil {
		return nil, err
	}

	var batch engine.Batch
	for _, m := range r.opts.Members {
		if err := table.Apply(&batch, membership.Change{Kind: membership.AddNode, ID: m.ID, Member: m}); err != nil {
			return nil, fmt.Errorf("initial member %s: %w", m.Name, err)
		}
	}
	contents.Members, contents.Removed = len(r.opts.Members), 0
	return contents, errors.Join(eng.Commit(&batch), eng.Flush())
}

// chooseBump returns the amount by which the revision of the imported data is raised. It records
// the result of RestoreOptions.ChoosePoint.
func (r *restore) chooseBump(c *etcdfile.Contents) (int64, error) {
	if r.opts.ChoosePoint == nil {
		return r.opts.BumpRevision, nil
	}
	point, err := r.opts.ChoosePoint(c)
	r.opts.Point = point.String()
	return point.Bump, err
}

// confState returns the raft configuration with all initial members as voters.
func (r *restore) confState() *raftpb.ConfState {
	cs := &raftpb.ConfState{AutoLeave: new(bool)}
	for _, m := range r.opts.Members {
		cs.Voters = append(cs.Voters, m.ID)
	}
	return cs
}

// createLog writes the raft log of the new cluster. The log has no entries. Like the log of a
// member that has received a snapshot, it begins with a snapshot record for the restored data. So
// the member never expects to find this data in log entries.
func (r *restore) createLog(d *Directory, cluster uint64) error {
	if err := errors.Join(r.makeDir(filepath.Dir(d.logDir)), r.makeDir(d.logDir)); err != nil {
		return fmt.Errorf("create the directory of the raft log: %w", err)
	}

	log, err := wal.Create(r.Logger, d.logDir, wal.Metadata{NodeID: r.opts.Self.ID, ClusterID: cluster}, d.logOptions())
	if err != nil {
		return err
	}
	if err := errors.Join(r.writeLog(log), log.Close()); err != nil {
		return err
	}
	return files.WriteJSON(r.Files, filepath.Join(d.logDir, idFile), logID{ID: r.note.ID})
}

// writeLog writes the first hard state and the snapshot record. All restored members write the
// same: a vote for the first member in restoredTerm.
func (r *restore) writeLog(log *wal.Log) error {
	hs := &raftpb.HardState{Term: new(uint64(restoredTerm)), Vote: new(r.opts.Members[0].ID), Commit: new(uint64(0))}
	if err := log.Append(hs, nil); err != nil {
		return err
	}
	return log.Install(uint64(len(r.opts.Members)), restoredTerm, r.confState())
}
