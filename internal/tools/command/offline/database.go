package offline

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// checkEtcd checks a directory that etcd wrote. It applies the rules by which Dolmen converts
// such a directory.
func (r *Report) checkEtcd(at datadir.Layout) error {
	if err := r.checkDatabase(at); err != nil {
		return err
	}
	if !wal.Exist(files.OS(), at.WAL) {
		r.addFinding("raft log", restoreAdvice, "there is none in %s", at.WAL)
		return nil
	}

	// etcd writes no PROGRESS file, from which a Condition is read. The zero Condition means that
	// the log is not a copy, and sets no minimum for its last index.
	if err := r.checkLog(at.WAL, datadir.Condition{}); err != nil {
		return err
	}
	r.checkMember()
	r.noteUnapplied()
	return nil
}

// checkDatabase reads etcd's database in the same way as a start of Dolmen that converts the
// directory, and adds its figures and members to the report. Damage becomes a finding. An error
// means that the database could not be checked.
func (r *Report) checkDatabase(at datadir.Layout) (err error) {
	path := at.EtcdDatabase
	file, err := etcdfile.TryOpen(path)
	switch {
	case errors.Is(err, etcdfile.ErrLocked):
		return fmt.Errorf("%w: %s", ErrInUse, path)
	case errors.Is(err, etcdfile.ErrDamaged):
		r.addFinding("database", restoreAdvice, "%v", err)
		return nil
	case err != nil:
		return err
	}
	defer func() { err = errors.Join(err, file.Close()) }()

	scan := &databaseScan{report: r, leases: map[int64]bool{}, attached: map[string]int64{}}
	scanned, err := file.Scan(context.Background(), nil, scan.addRecord)
	switch {
	case errors.Is(err, etcdfile.ErrDamaged):
		r.addFinding("database", restoreAdvice, "%v", err)
		return nil
	case err != nil:
		return err
	}
	if err := file.CheckPosition(); err != nil { // the raft log would look damaged
		return err
	}

	// The member list in a database of etcd 3.5 can be wrong, so EtcdMembers rebuilds it from the
	// raft log and its checkpoints. It returns nil if the database is newer, if there is no raft
	// log, or if it fails. The report then keeps the scanned list. A failure becomes a finding, and
	// the rest of the report is still filled in.
	members, err := datadir.EtcdMembers(zap.NewNop(), files.OS(), at, file)
	if err != nil {
		r.addFinding("members", "Correct this before Dolmen starts on the directory.", "%v", err)
	}
	if members != nil {
		scanned.SetMembers(members)
		r.Cluster.Members = nil
		for _, m := range members.Members() {
			r.Cluster.Members = append(r.Cluster.Members, newClusterMember(m))
		}
	}

	scan.fillReport(scanned)
	return nil
}

// databaseScan collects the figures of the report that etcdfile.Contents lacks, from the records of
// etcd's database.
type databaseScan struct {
	report   *Report
	auth     Auth
	leases   map[int64]bool   // the leases that exist, by ID
	attached map[string]int64 // for each existing key that names a lease: the ID of the lease
}

// addRecord collects what the report needs from one record of etcd's database. Members and alarms
// go straight into the report. Leases, the keys attached to them, and the auth revision are kept in
// d for fillReport. etcdfile has already validated the record.
func (d *databaseScan) addRecord(table byte, key, value []byte) error {
	const keyValues = 0 // the other values of table are those of package engine
	r := d.report
	switch table {
	case keyValues:
		// The record is one revision of a key. Revisions come in order, so the newest one decides
		// the key's lease. The record of a deletion has no lease, so it detaches the key too.
		kv, err := mvcc.DecodeKeyValue(value)
		if err != nil {
			return err
		}
		if kv.LeaseID == 0 {
			delete(d.attached, string(kv.Key))
		} else {
			d.attached[string(kv.Key)] = kv.LeaseID
		}
	case engine.TableLease:
		d.leases[int64(binary.BigEndian.Uint64(key))] = true
	case engine.TableMember:
		var m membership.Member
		if err := json.Unmarshal(value, &m); err != nil {
			return err
		}
		r.Cluster.Members = append(r.Cluster.Members, newClusterMember(m))
	case engine.TableAlarm:
		var a pb.AlarmMember
		if err := proto.Unmarshal(key, &a); err != nil {
			return err
		}
		r.Alarms = append(r.Alarms, Alarm{Member: string(hex(a.GetMemberID())), Type: a.GetAlarm().String()})
	case engine.TableAuth:
		if len(value) == 8 { // the auth revision; the only other record says whether authentication is on
			d.auth.Revision = binary.BigEndian.Uint64(value)
		}
	}
	return nil
}

// fillReport writes the figures of the database to the report: those in c, which etcdfile has
// counted, and those that addRecord has collected.
func (d *databaseScan) fillReport(c *etcdfile.Contents) {
	r := d.report
	r.Database = &Database{Bytes: c.Size, Version: c.Version, Applied: c.Index, AppliedTerm: c.Term}
	r.Cluster.Version, r.Cluster.Removed = c.ClusterVersion, c.Removed

	// c.Revision is the revision of the newest record. Scheduled and Finished are the revisions of
	// the last requested and the last completed compaction. They are higher than c.Revision if a
	// compaction has removed the newest records. An empty store is at revision 1.
	r.Keys = &Keys{
		Revision:  max(1, c.Revision, c.Scheduled, c.Finished),
		Keys:      int64(c.Keys),
		Revisions: int64(c.Revisions),
		Bytes:     c.Bytes,
		Compacted: max(c.Scheduled, c.Finished),
		Finished:  c.Finished,
	}

	r.Leases = &Leases{Leases: c.Leases}
	for _, lease := range d.attached {
		if d.leases[lease] { // a key may name a lease that has ended
			r.Leases.Keys++
		}
	}

	d.auth.Enabled, d.auth.Users, d.auth.Roles = c.AuthEnabled, c.Users, c.Roles
	r.Auth = &d.auth
}

func newClusterMember(m membership.Member) ClusterMember {
	return ClusterMember{
		ID: string(hex(m.ID)), Name: m.Name, PeerURLs: m.PeerURLs, Learner: m.IsLearner, ReadReplica: m.IsReplica(),
	}
}

// CheckDatabase returns an error if there is no file at path. In the data directory of a Dolmen
// member, the path of etcd's database names no file. Then the error wraps both ErrNoDatabase and
// fs.ErrNotExist.
func CheckDatabase(path string) error {
	_, err := os.Stat(path)
	if _, ours := databaseDataDir(path); ours && errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%w: %w", err, ErrNoDatabase)
	}
	return err
}

// databaseDataDir returns the data directory in which path would be etcd's database. ours is true
// if path really is the place of the database there, and the directory belongs to a Dolmen member.
func databaseDataDir(path string) (dir string, ours bool) {
	dir = filepath.Dir(filepath.Dir(filepath.Dir(path)))
	at := datadir.NewLayout(files.OS(), dir, "")
	_, err := os.Stat(at.Format)
	return dir, filepath.Clean(path) == at.EtcdDatabase && err == nil
}

// HashKV returns the checksum of the history up to revision, or of the whole history if revision is
// 0. Members compare their data by this checksum. HashKV needs as much memory as the member's key
// index.
//
// path names a snapshot, or the database of an etcd member. If another process has this file open
// for writing, HashKV waits until the file is closed or ctx ends.
//
// A Dolmen member has no such database. If path is where etcd would keep it in that member's data
// directory, HashKV reads the member's engine instead. The member must be stopped.
//
// Errors: ErrInUse, mvcc.ErrCompacted, mvcc.ErrFuture, those of package etcdfile and of the file
// system.
func HashKV(ctx context.Context, path string, revision int64) (hash mvcc.Hash, err error) {
	err = CheckDatabase(path)
	if errors.Is(err, ErrNoDatabase) {
		// The path is in the directory of a Dolmen member, so it stands for the engine.
		dir, _ := databaseDataDir(path)
		if err := datadir.CheckAccess(files.OS(), dir, ""); err != nil {
			return hash, err
		}
		return hashEngine(datadir.NewLayout(files.OS(), dir, ""), revision)
	}
	if err != nil {
		return hash, err
	}

	file, err := etcdfile.Open(ctx, path)
	if err != nil {
		return hash, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	return file.HashKV(revision)
}

// hashEngine returns the checksum of the history up to a revision (0 is the newest) in the engine
// of a Dolmen member. It locks the data directory, so the member must be stopped.
func hashEngine(at datadir.Layout, revision int64) (hash mvcc.Hash, err error) {
	unlock, err := lockAll(at)
	if err != nil {
		return hash, err
	}
	defer unlock()

	format, err := datadir.ReadFormat(files.OS(), at.Format)
	if err != nil {
		return hash, err
	}
	condition, err := at.ReadCondition(files.OS())
	if err != nil {
		return hash, err
	}

	eng, err := engines.OpenReadOnly(format.Engine, at.Engine, condition.Copied)
	if err != nil {
		return hash, err
	}
	defer func() { err = errors.Join(err, eng.Close()) }()

	st, err := openState(eng)
	if err != nil {
		return hash, err
	}
	v := st.AcquireView()
	defer v.Release()
	return v.KV.HashByRev(revision)
}
