package server

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
	"github.com/dolmen-io/dolmen/internal/engine/pebble"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/testkit/crashfs"
	"github.com/dolmen-io/dolmen/internal/wal"
)

var (
	rounds = flag.Int("rounds", 20, "power cuts in each crash test")
	seed   = flag.Uint64("seed", 0,
		"seed of the crash tests, for the draws and not for who runs when; 0 takes a new one")
)

func newSeed(t testing.TB) uint64 {
	s := *seed
	if s == 0 {
		s = rand.Uint64()
	}
	t.Logf("-seed=%d", s)
	return s
}

// outage is a member under load, power cuts, and what its clients know.
type outage struct {
	t      *testing.T
	cfg    *config.Config
	rng    *rand.Rand
	disk   *crashDisk
	ledger *ledger
	// survival are the probabilities in percent that what was not synced survives a power cut. Each
	// cut draws one.
	survival []int
	// Of all rounds.
	round, acked int
	releases     int64
}

func newOutage(t *testing.T, cfg *config.Config) *outage {
	s := newSeed(t)
	return &outage{
		t: t, cfg: cfg, rng: rand.New(rand.NewPCG(s, 1)), ledger: newLedger(), survival: []int{0, 50, 100},
		disk: newCrashDisk(cfg.StorageEngine),
	}
}

// open starts a member on what the last power cut left and checks it.
func (o *outage) open() (*Member, []string) {
	m, err := openOn(o.t, o.cfg, zap.NewNop(), o.disk)
	if err != nil {
		return nil, []string{fmt.Sprintf("open after power cut %d: %v", o.round, err)}
	}
	ready(o.t, m)
	return m, o.ledger.check(m, o.rng)
}

// cut runs clients against a member until some writes are acknowledged, and cuts the power.
func (o *outage) cut(m *Member, writes int) {
	full := o.ledger.begin(writes)
	held := o.ledger.held()
	var clients sync.WaitGroup
	for i := range 6 {
		c := &client{
			member: m,
			ledger: o.ledger,
			name:   fmt.Sprintf("r%d-c%d", o.round, i),
			rng:    rand.New(rand.NewPCG(o.rng.Uint64(), 2)),
		}
		for n, id := range held {
			if n%6 == i {
				c.leases = append(c.leases, id)
			}
		}
		clients.Go(c.run)
	}
	select {
	case <-full:
	case <-m.Done():
		o.t.Fatal("the member has failed: ", m.Err())
	case <-time.After(testPatience):
		o.t.Fatal("no writes are acknowledged")
	}
	o.ledger.seal()
	o.power(m)
	clients.Wait()
	o.acked += o.ledger.acked
}

// power goes on with what a power cut at this moment leaves of a running member's disk.
func (o *outage) power(m *Member) {
	o.round++
	after := o.disk.crash(o.rng, o.survival[o.rng.IntN(len(o.survival))])
	stop(o.t, m)
	o.releases += o.disk.releases.Load()
	o.disk = after
}

// cutEarly cuts the power of a member that has just been opened and may not have replayed its log,
// nor written the beginning of a new one.
func (o *outage) cutEarly() {
	m, err := openOn(o.t, o.cfg, zap.NewNop(), o.disk)
	require.NoError(o.t, err, "after power cut %d", o.round)
	o.power(m)
}

// run makes power cuts and returns the first problems.
func (o *outage) run(rounds int) []string {
	for o.round < rounds {
		for o.rng.IntN(4) == 0 {
			o.cutEarly()
		}
		m, problems := o.open()
		if len(problems) > 0 {
			o.stop(m)
			return problems
		}
		o.cut(m, 1+o.rng.IntN(300))
	}
	m, problems := o.open()
	o.stop(m)
	return problems
}

func (o *outage) stop(m *Member) {
	if m != nil {
		stop(o.t, m)
	}
}

// client is one client that does one thing after the other until the member stops.
type client struct {
	member *Member
	ledger *ledger
	name   string
	rng    *rand.Rand
	leases []int64
	n      int
}

const clientKeys = 40

func (c *client) run() {
	for {
		var err error
		switch p := c.rng.IntN(100); {
		case p < 50:
			_, err = c.put(c.key(), 0)
		case p < 75:
			err = c.txn()
		case p < 84:
			err = c.delete()
		case p < 91:
			err = c.grant()
		case p < 96:
			err = c.revoke()
		default:
			err = c.compact()
		}
		if err != nil {
			return
		}
	}
}

func (c *client) propose(req *pb.InternalRaftRequest) (request.Result, error) {
	res, err := c.member.requests.proposer.Propose(context.Background(), req)
	if err == nil && res.Err != nil {
		c.ledger.try(func() { c.ledger.complain("%v was rejected: %v", req, res.Err) })
		return res, res.Err
	}
	return res, err
}

func (c *client) key() string { return fmt.Sprintf("k%02d", c.rng.IntN(clientKeys)) }

func (c *client) value() string {
	c.n++
	return fmt.Sprintf("%s-%d-%0*d", c.name, c.n, c.rng.IntN(300), 0)
}

func (c *client) put(key string, lease int64) (int64, error) {
	ch := change{key, c.value(), lease}
	c.ledger.try(func() { c.ledger.attempts[ch.value] = attempt{puts: []change{ch}} })
	res, err := c.propose(&pb.InternalRaftRequest{
		Put: &pb.PutRequest{Key: []byte(key), Value: []byte(ch.value), Lease: lease},
	})
	if err == nil {
		c.ledger.ack(func() { c.ledger.happened(res.Revision, ch) })
	}
	return res.Revision, err
}

// txn puts two keys and deletes a third.
func (c *client) txn() error {
	keys := c.rng.Perm(clientKeys)
	v := c.value()
	a := attempt{
		puts:  []change{{key: fmt.Sprintf("k%02d", keys[0]), value: v}, {key: fmt.Sprintf("k%02d", keys[1]), value: v}},
		maybe: fmt.Sprintf("k%02d", keys[2]),
	}
	c.ledger.try(func() { c.ledger.attempts[v] = a })
	req := &pb.TxnRequest{}
	for _, p := range a.puts {
		req.Success = append(req.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
			RequestPut: &pb.PutRequest{Key: []byte(p.key), Value: []byte(p.value)},
		}})
	}
	req.Success = append(req.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{
		RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(a.maybe)},
	}})
	res, err := c.propose(&pb.InternalRaftRequest{Txn: req})
	if err != nil {
		return err
	}
	changes := a.puts
	if res.Response.(*state.TxnResponse).Ops[2].Delete.Deleted > 0 {
		changes = append(changes[:2:2], change{key: a.maybe})
	}
	c.ledger.ack(func() { c.ledger.happened(res.Revision, changes...) })
	return nil
}

func (c *client) delete() error {
	key := c.key()
	c.ledger.try(func() { c.ledger.deletes[key] = true })
	res, err := c.propose(&pb.InternalRaftRequest{DeleteRange: &pb.DeleteRangeRequest{Key: []byte(key)}})
	if err == nil && res.Response.(*state.DeleteResponse).Deleted > 0 {
		c.ledger.ack(func() { c.ledger.happened(res.Revision, change{key: key}) })
	}
	return err
}

func leaseKey(id int64) string { return fmt.Sprintf("lease/%016x", id) }

// grant makes a lease with a key.
func (c *client) grant() error {
	id := 1 + c.rng.Int64N(1<<62)
	c.ledger.try(func() { c.ledger.granting[id] = true })
	_, err := c.propose(&pb.InternalRaftRequest{LeaseGrant: &pb.LeaseGrantRequest{ID: id, TTL: 100000}})
	if err != nil {
		return err
	}
	c.ledger.ack(func() { c.ledger.leases[id] = true })
	c.leases = append(c.leases, id)
	_, err = c.put(leaseKey(id), id)
	return err
}

func (c *client) revoke() error {
	if len(c.leases) == 0 {
		return nil
	}
	id := c.leases[0]
	c.leases = c.leases[1:]
	// A crash may have come between the grant and the put.
	attached := len(c.member.storage.state.Leases().AttachedKeys(id)) > 0
	c.ledger.try(func() { c.ledger.revoking[id], c.ledger.deletes[leaseKey(id)] = true, true })
	res, err := c.propose(&pb.InternalRaftRequest{LeaseRevoke: &pb.LeaseRevokeRequest{ID: id}})
	if err != nil {
		return err
	}
	c.ledger.ack(func() {
		c.ledger.leases[id] = false
		if attached {
			c.ledger.happened(res.Revision, change{key: leaseKey(id)})
		}
	})
	return nil
}

// compact goes up to where all revisions are known, or else the check could not tell what lies
// below.
func (c *client) compact() error {
	_, compacted := c.member.storage.state.Revisions()
	to := c.ledger.known() - c.rng.Int64N(20)
	if to <= compacted {
		return nil
	}
	res, err := c.member.requests.proposer.Propose(context.Background(),
		&pb.InternalRaftRequest{Compaction: &pb.CompactionRequest{Revision: to}})
	if err == nil && res.Err == nil { // another client's may have gone further
		c.ledger.ack(func() { c.ledger.compacted = max(c.ledger.compacted, to) })
	}
	return err
}

// TestCrash cuts the power of members under load, again and again on what the last cut has left:
// bytes not yet synced are dropped, zeroed, or torn. Nothing that was acknowledged may be missing.
func TestCrash(t *testing.T) {
	for _, name := range []string{config.EnginePebble, config.EngineMemory} {
		t.Run(name, func(t *testing.T) {
			o := newOutage(t, crashConfig(t, name))
			problems := o.run(*rounds)
			require.Empty(t, problems, "after power cut %d", o.round)
			segments, err := wal.SegmentFiles(o.disk.files, logDir)
			require.NoError(t, err)
			t.Logf("%d power cuts, %d acknowledgements, %d cuts of the log, now from %s", o.round, o.acked, o.releases,
				segments[0].Path)
			require.Greater(t, o.releases, int64(*rounds)/2, "the log was hardly ever cut")
		})
	}
}

// TestCrashWithoutSync shows that TestCrash would notice if the log were not synced.
func TestCrashWithoutSync(t *testing.T) {
	for name, off := range map[string]func(*outage){
		"unsafe-no-fsync":         func(o *outage) { o.disk.opts.UnsafeNoFsync, o.cfg.UnsafeNoFsync = true, true },
		"syncs that do not reach": func(o *outage) { o.disk.opts.Files = unsynced{o.disk.files} },
	} {
		for _, engineName := range []string{config.EnginePebble, config.EngineMemory} {
			t.Run(name+"/"+engineName, func(t *testing.T) {
				cfg := crashConfig(t, engineName)
				cfg.SnapshotCount = 1 << 30 // a flush would make the engine newer than such a log
				o := newOutage(t, cfg)
				o.survival = []int{0, 50}
				m, problems := o.open() // what it makes is synced: without a log there is no member
				require.Empty(t, problems)
				o.stop(m)
				off(o)
				m, problems = o.open()
				require.Empty(t, problems)
				o.cut(m, 50)
				m, problems = o.open()
				o.stop(m)
				require.NotEmpty(t, problems)
				// Where later writes have survived, the log itself tells that earlier ones are
				// missing. So does an engine that has flushed by itself.
				require.Regexp(t,
					"lost: revision|the raft log is damaged|is lost although it was on disk|the log has lost its end",
					fmt.Sprint(problems))
			})
		}
	}
}

// crashDisk is a disk in memory that can lose power: crash returns what a power cut leaves of it.
type crashDisk struct {
	// files holds the raft log, the index checkpoint and engine/memory.
	files *crashfs.FS
	// tables holds engine/pebble, which has an interface of its own for file systems. It is nil for
	// engine/memory.
	tables *vfs.MemFS
	opts   wal.Options

	// keep is held while no segment of the log may be released.
	keep sync.Mutex
	// releases counts the calls of Release.
	releases atomic.Int64
}

// logDir is the directory of the raft log on a forgetful disk.
const logDir = "wal"

// newCrashDisk returns an empty disk for an engine.
func newCrashDisk(engineName string) *crashDisk {
	d := &crashDisk{files: crashfs.New(crashfs.Options{})}
	d.opts = wal.Options{Files: d.files, MaxWALs: 1, SegmentBytes: 16 << 10}
	if engineName != config.EngineMemory {
		d.tables = vfs.NewCrashableMem()
	}
	return d
}

func (d *crashDisk) OpenEngine(fatal func(error)) (engine.Engine, error) {
	if d.tables == nil {
		return memory.Open("engine", memory.Options{Files: d.files})
	}
	// Small memtables fill and are written between the flushes that the member asks for.
	return pebble.Open("engine", pebble.Options{
		FS:      d.tables,
		Options: engine.Options{MemTables: 3 * (64 << 10), BlockCache: 1 << 20, Fatal: fatal},
	})
}

func (d *crashDisk) HasLog() bool { return wal.Exist(d.files, logDir) }

func (d *crashDisk) CreateLog(md wal.Metadata) (*wal.Log, error) {
	return wal.Create(zap.NewNop(), logDir, md, d.opts)
}

func (d *crashDisk) OpenLog(applied uint64) (*wal.Log, *wal.Restored, error) {
	return wal.Open(zap.NewNop(), logDir, applied, d.opts)
}

func (d *crashDisk) WrapLog(log consensus.Log) consensus.Log { return &keptLog{log, d} }
func (d *crashDisk) LogBarrier() *consensus.LogBarrier       { return nil } // its member is the only one
func (d *crashDisk) IndexFile() string                       { return logDir + indexSuffix }
func (d *crashDisk) FileSystem() files.System                { return d.files }
func (d *crashDisk) Space() (files.Space, error)             { return files.Space{}, errors.ErrUnsupported }
func (d *crashDisk) Close() error                            { return nil }

// A crashDisk was never etcd's, has no format, and takes no snapshots of other members.

func (d *crashDisk) IsConversionPending() bool { return false }

func (d *crashDisk) ExcerptFinder() func(context.Context, wal.Wanted) (*wal.Excerpt, error) {
	return func(context.Context, wal.Wanted) (*wal.Excerpt, error) { return nil, wal.ErrNotInLog }
}

func (d *crashDisk) CommitConversion() error                     { return nil }
func (d *crashDisk) IsSpaceScarce() bool                         { return false }
func (d *crashDisk) IsLogGone() bool                             { return false }
func (d *crashDisk) SetStoreSize(func() int64)                   {}
func (d *crashDisk) MarkAsSite() error                           { return nil }
func (d *crashDisk) SyncStaged(uint64) error                     { return errors.ErrUnsupported }
func (d *crashDisk) RemoveStaged(uint64) error                   { return errors.ErrUnsupported }
func (d *crashDisk) SwitchToStaged(uint64) (func() error, error) { return nil, errors.ErrUnsupported }

func (d *crashDisk) OpenStaged(uint64, func(error)) (engine.Engine, error) {
	return nil, errors.ErrUnsupported
}

// crash returns what a power cut at this moment would leave. Bytes and names that were not synced
// survive with a probability of percent. The member may go on meanwhile. The engine is cut first,
// because its state must not be newer than the log.
func (d *crashDisk) crash(rng *rand.Rand, percent int) *crashDisk {
	d.keep.Lock()
	defer d.keep.Unlock()
	after := &crashDisk{opts: d.opts}
	if d.tables != nil {
		after.tables = d.tables.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: percent, RNG: rng})
	}
	after.files = d.files.Crash(rng, percent)
	after.opts.Files = after.files
	return after
}

// keptLog releases nothing while its disk is being cut.
type keptLog struct {
	consensus.Log
	disk *crashDisk
}

// Release implements consensus.Log.
func (l *keptLog) Release(index uint64) error {
	l.disk.keep.Lock()
	defer l.disk.keep.Unlock()
	l.disk.releases.Add(1)
	return l.Log.Release(index)
}

// unsynced is a file system whose syncs report success and do nothing.
type unsynced struct{ files.System }

// OpenFile implements files.System.
func (u unsynced) OpenFile(name string, flag int, perm fs.FileMode) (files.File, error) {
	f, err := u.System.OpenFile(name, flag, perm)
	return unsyncedFile{f}, err
}

// Lock implements files.System.
func (u unsynced) Lock(name string, flag int, perm fs.FileMode) (files.File, error) {
	f, err := u.System.Lock(name, flag, perm)
	return unsyncedFile{f}, err
}

// SyncDir implements files.System.
func (unsynced) SyncDir(string) error { return nil }

type unsyncedFile struct{ files.File }

// Sync implements files.File.
func (unsyncedFile) Sync() error { return nil }

// SyncData implements files.File.
func (unsyncedFile) SyncData() error { return nil }
