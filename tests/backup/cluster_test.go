package backup

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
)

var (
	length    = flag.Duration("time", 3*time.Second, "for how long there are faults")
	seed      = flag.Uint64("seed", 1, "what the faults and the load are drawn from")
	revisions = flag.Int("revisions", 8, "how many random revisions are restored")
	storeKind = flag.String("store", "directory",
		"where to archive: directory, or on the S3 server versitygw or radosgw")
	withClocks = flag.Bool("clocks", false,
		"put the clock of one member ten minutes ahead, with a program that is built for that")
)

const (
	rootUser = "root"
	// patience is the timeout of everything that must happen. A member that lacks entries leaves
	// writing to others for two minutes.
	patience = 4 * time.Minute
)

// testCluster is a cluster that archives all changes, with its load. Only the test's goroutine may
// call its methods.
type testCluster struct {
	*harness.Cluster
	t        *testing.T
	store    store
	recorder *recorder
	load     *load
	// endLoad ends the load, and returns when no client writes any more.
	endLoad func()
}

// startCluster returns when the archive has its first full snapshot and clients write.
func startCluster(t *testing.T) *testCluster {
	t.Helper()
	if !*withClocks {
		return launchCluster(t, harness.ClusterOptions{})
	}
	t.Setenv("DOLMEN_BINARY", buildWithClock(t, sourceDir, "dolmen-clock"))
	return launchCluster(t, harness.ClusterOptions{Launcher: launchWithClock})
}

// launchCluster is startCluster with options.
func launchCluster(t *testing.T, options harness.ClusterOptions) *testCluster {
	t.Helper()
	t.Logf("seed %d", *seed)
	c := &testCluster{t: t, store: newStore(t)}
	options.Args = []string{"--backup-to=" + c.store.address(), "--backup-full-every=1m", "--bcrypt-cost=4"}
	options.Env = c.store.settings()
	c.Cluster = harness.StartCluster(t, harness.Dolmen, 3, options)
	c.enableAuth()
	c.awaitArchived(1)

	root, err := connect(rootUser, c.Endpoints()...)
	require.NoError(t, err)
	limited, err := connect(limitedUser, c.Endpoints()...)
	require.NoError(t, err)
	c.recorder = newRecorder(root)
	c.load = &load{root: root, limited: limited, recorder: c.recorder}
	watching, endWatch := context.WithCancel(context.Background())
	loading, endLoad := context.WithCancel(context.Background())
	var watches, writes sync.WaitGroup
	watches.Go(func() { c.recorder.run(watching) })
	writes.Go(func() { c.load.run(loading, *seed) })
	c.endLoad = func() {
		endLoad()
		writes.Wait()
	}
	t.Cleanup(func() {
		c.endLoad()
		endWatch()
		watches.Wait()
		_ = root.Close() // the members may be gone
		_ = limited.Close()
	})
	return c
}

// enableAuth turns authentication on, so that entries have the users that have written them.
func (c *testCluster) enableAuth() {
	c.t.Helper()
	client, err := connect("", c.Endpoints()...)
	require.NoError(c.t, err)
	defer client.Close()
	ctx, cancel := context.WithTimeout(c.t.Context(), patience)
	defer cancel()
	for _, name := range []string{rootUser, limitedUser} {
		c.succeed(func() error {
			_, err := client.RoleAdd(ctx, name)
			return ignore(err, rpctypes.ErrRoleAlreadyExist)
		})
		c.succeed(func() error {
			_, err := client.UserAdd(ctx, name, name)
			return ignore(err, rpctypes.ErrUserAlreadyExist)
		})
		c.succeed(func() error { _, err := client.UserGrantRole(ctx, name, name); return err })
	}
	c.succeed(func() error { _, err := client.AuthEnable(ctx); return err })
}

// succeed repeats a call until it succeeds: an election may make it fail.
func (c *testCluster) succeed(call func() error) {
	c.t.Helper()
	require.Eventually(c.t, func() bool { return call() == nil }, patience, 300*time.Millisecond)
}

// ignore returns err, or nil if it is what a repeated call returns when the first one had an effect
// although it failed.
func ignore(err, repeated error) error {
	if errors.Is(err, repeated) {
		return nil
	}
	return err
}

// awaitRecorded returns when the recorder has received a revision.
func (c *testCluster) awaitRecorded(revision int64) {
	c.t.Helper()
	require.Eventually(c.t, func() bool { return c.recorder.last.Load() >= revision }, patience, 10*time.Millisecond,
		"revision %d", revision)
}

// awaitProgress returns when clients have written a number of further revisions.
func (c *testCluster) awaitProgress(count int64) {
	c.t.Helper()
	c.awaitRecorded(c.recorder.last.Load() + count)
}

// finishLoad ends the load and waits until the archive has all that was written. It returns the
// last revision and the timeline.
func (c *testCluster) finishLoad() (revision int64, timeline string) {
	c.t.Helper()
	c.endLoad()
	ctx, cancel := context.WithTimeout(c.t.Context(), patience)
	defer cancel()
	var last *clientv3.PutResponse
	c.succeed(func() (err error) {
		last, err = c.load.root.Put(ctx, "the last key", "")
		return err
	})
	c.awaitRecorded(last.Header.Revision)
	return last.Header.Revision, c.awaitArchived(last.Header.Revision)
}

// run runs a command of our program with the settings of the store, and returns what it prints.
func (c *testCluster) run(args ...string) (string, error) {
	program, err := harness.DolmenPath()
	if err != nil {
		return "", err
	}
	ctx, cancel := context.WithTimeout(c.t.Context(), patience)
	defer cancel()
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Env = append(append(os.Environ(), harness.QuickExit), c.store.settings()...)
	var out, errs bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errs
	if err := cmd.Run(); err != nil {
		return out.String(), fmt.Errorf("dolmen %s: %w: %s", strings.Join(args, " "), err, &errs)
	}
	return out.String(), nil
}

// takeFull has a member archive a full snapshot.
func (c *testCluster) takeFull(member int) error {
	_, err := c.run("backup", "now", "--endpoints="+c.Members[member].Endpoint(), "--user="+rootUser+":"+rootUser)
	return err
}

// archivedTimeline is a timeline as "dolmen backup list" describes it.
type archivedTimeline struct {
	Timeline string          `json:"line"`
	Cluster  string          `json:"cluster"`
	Ranges   []archivedRange `json:"ranges"`
	Gaps     []any           `json:"gaps"`
}

type archivedRange struct {
	From archivedEnd `json:"from"`
	To   archivedEnd `json:"to"`
}

type archivedEnd struct {
	Revision int64  `json:"revision"`
	Index    uint64 `json:"raft_index"`
}

func (c *testCluster) list(target string) ([]archivedTimeline, error) {
	var listed struct {
		Timelines []archivedTimeline `json:"lines"`
	}
	text, err := c.run("backup", "list", target, "--json")
	if err == nil {
		err = json.Unmarshal([]byte(text), &listed)
	}
	return listed.Timelines, err
}

// findArchived returns the revision up to which every state can be restored. It is 0 if there are
// several timelines.
func findArchived(timelines []archivedTimeline) int64 {
	if len(timelines) != 1 || len(timelines[0].Ranges) == 0 {
		return 0
	}
	return timelines[0].Ranges[0].To.Revision
}

// awaitArchived returns the timeline in which every state up to a revision can be restored. For a
// moment there is a gap whenever a full snapshot is archived before the last changes that it has.
func (c *testCluster) awaitArchived(revision int64) (timeline string) {
	c.t.Helper()
	var last atomic.Value
	isArchived := func() bool {
		timelines, err := c.list(c.store.address())
		last.Store(fmt.Sprintf("%+v %v", timelines, err))
		if err != nil || findArchived(timelines) < revision {
			return false
		}
		timeline = timelines[0].Timeline
		return true
	}
	if !assert.Eventually(c.t, isArchived, patience, 300*time.Millisecond) {
		c.t.Fatalf("seed %d: the archive does not have every revision up to %d: %v", *seed, revision, last.Load())
	}
	return timeline
}

// point is a restored state as "dolmen backup fetch" describes it.
type point struct {
	Revision int64     `json:"revision"`
	Time     time.Time `json:"time"`
	*contents
}

// fetch restores a state.
func (c *testCluster) fetch(target, at string) *point {
	c.t.Helper()
	path := filepath.Join(c.t.TempDir(), "point.db")
	text, err := c.run("backup", "fetch", target, "--at="+at, "--output="+path, "--json")
	require.NoError(c.t, err)
	p := &point{}
	require.NoError(c.t, json.Unmarshal([]byte(text), p))
	p.contents, err = readContents(path)
	require.NoError(c.t, err)
	require.NoError(c.t, os.Remove(path))
	return p
}

// requireRecorded restores the state at a revision and compares it with the record.
func (c *testCluster) requireRecorded(target string, revision int64) *point {
	c.t.Helper()
	p := c.fetch(target, fmt.Sprint(revision))
	require.Equal(c.t, revision, p.Revision)
	require.NoError(c.t, c.recorder.compare(p.contents, revision), "seed %d, revision %d", *seed, revision)
	return p
}
