package server

import (
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// TestCatchUpFromFiles: a member misses more than the window of a catch-up, and the others restart
// meanwhile, so that they have no old entries in memory.
func TestCatchUpFromFiles(t *testing.T) {
	slowtest.Skip(t)
	const away = 0
	damage := func(f *fleet) {
		f.running(func(i int, _ *Member) {
			segments, err := wal.SegmentFiles(files.OS(), datadir.WALDir(f.cfgs[i].DataDir, ""))
			require.NoError(f.t, err)
			file, err := os.OpenFile(segments[0].Path, os.O_WRONLY, 0)
			require.NoError(f.t, err)
			_, err = file.WriteAt([]byte("damage"), 5<<20)
			require.NoError(f.t, err)
			require.NoError(f.t, file.Close())
		})
	}
	compact := func(f *fleet) {
		f.put(1, "k", "small")
		current, _ := f.members[1].storage.state.Revisions()
		require.NoError(f.t, f.members[1].requests.proposer.Compact(f.t.Context(), current))
		f.running(func(_ int, m *Member) {
			require.NoError(f.t, m.requests.reader.AwaitCompaction(f.t.Context(), current))
		})
	}

	for name, test := range map[string]struct {
		before    func(*fleet)
		snapshots int
	}{
		"sound files":           {func(*fleet) {}, 0},
		"damaged files":         {damage, 1},
		"the snapshot is small": {compact, 1},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFleetWith(t, config.EnginePebble, 3, keepLogFiles)
			for i := range 20 {
				f.put(1, "k", strconv.Itoa(i)+strings.Repeat("x", 100))
			}
			f.requireEqual()
			f.crash(away)

			for i := range 40 {
				f.put(1, "k", strconv.Itoa(i)+strings.Repeat("x", 1<<19))
			}
			for i := 1; i < 3; i++ {
				f.awaitLine(i, "saved snapshot to disk")
				stop(t, f.members[i])
				f.open(i)
				f.awaitReady(i)
			}
			test.before(f)

			f.open(away)
			f.awaitReady(away)
			f.put(away, "after", "v")
			f.requireEqual()
			require.Equal(t, test.snapshots, f.lines[away].FilterMessage("applied snapshot").Len())
		})
	}
}

// TestReturnBySnapshot: the member must not propose its attributes before its snapshot is made. It
// would never apply that entry, and so serve clients only after the proposal's timeout.
func TestReturnBySnapshot(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	const away = 0

	// The first snapshots fail, so that an early proposal is certainly part of the last one.
	var failures atomic.Int32
	f := newFleetWith(t, config.EngineMemory, 3, func(c *config.Config) {
		if c.Name != "m0" {
			return
		}
		proxy := httputil.NewSingleHostReverseProxy(&c.ListenPeerURLs[0])
		proxy.ErrorLog = log.New(io.Discard, "", 0)
		front := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if peers.CarriesSnapshot(r) && failures.Add(-1) >= 0 {
				w.WriteHeader(http.StatusBadGateway)
				return
			}
			proxy.ServeHTTP(w, r)
		}))
		t.Cleanup(func() {
			front.CloseClientConnections()
			front.Close()
		})
		c.AdvertisePeerURLs = []url.URL{{Scheme: "http", Host: front.Listener.Addr().String()}}
	})
	defer f.killAll() // a running member could reconnect, and keep the proxy from closing

	f.crash(away)
	for range 400 {
		f.put(1, "k", "v")
	}
	f.awaitLine(f.leader(), "saved snapshot to disk")
	failures.Store(2)

	f.open(away)
	f.awaitReady(away)
	require.Negative(t, failures.Load(), "a snapshot has followed the failed ones")

	// On a busy machine, the wait for the snapshot may time out, but no attempt after it.
	applied := f.lines[away].FilterMessage("applied snapshot").All()
	require.NotEmpty(t, applied)
	for _, line := range f.lines[away].FilterMessageSnippet("failed to publish").All() {
		if line.Time.After(applied[0].Time) {
			require.NotContains(t, line.ContextMap()["error"], request.ErrTimeout.Error())
		}
	}
}

// keepLogFiles gives a member the settings with which it sends entries from its log files.
func keepLogFiles(c *config.Config) {
	defaults := config.Default()
	c.SnapshotCount, c.SnapshotCatchUpEntries = defaults.SnapshotCount, defaults.SnapshotCatchUpEntries
}

// TestReturnAfterNoSpace: the quota runs out while a member is down, and an operator makes room.
func TestReturnAfterNoSpace(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newFleetWith(t, config.EngineMemory, 3, func(c *config.Config) {
		keepLogFiles(c)
		c.QuotaBackendBytes = smallQuota
	})
	at := f.leader()
	m, away := f.members[at], (at+1)%3
	f.requireEqual()
	f.crash(away)

	var err error
	for err == nil {
		err = proposed(m, put("k", percentValue()))
	}
	require.ErrorIs(t, err, state.ErrNoSpace)

	// The other member may be raising an alarm too, which must not arrive after the disarming. A
	// refusal waits for the member's alarm.
	f.requireEqual()
	f.running(func(_ int, m *Member) {
		require.ErrorIs(t, admitted(m, put("k", percentValue())), state.ErrNoSpace)
	})

	current, _ := m.storage.state.Revisions()
	require.NoError(t, m.requests.proposer.Compact(t.Context(), current))
	f.running(func(_ int, m *Member) {
		require.NoError(t, m.requests.reader.AwaitCompaction(t.Context(), current))
	})
	for _, a := range alarms(m) {
		require.NoError(t, proposed(m, &pb.InternalRaftRequest{Alarm: &pb.AlarmRequest{
			Action: pb.AlarmRequest_DEACTIVATE, MemberID: a.Member, Alarm: pb.AlarmType_NOSPACE,
		}}))
	}

	f.open(away)
	f.awaitReady(away)
	for range 20 { // an alarm would overtake some of these
		require.NoError(t, admitted(f.members[away], put("after", "v")))
	}
	require.Zero(t, f.lines[away].FilterMessageSnippet("raising alarm").Len())
}
