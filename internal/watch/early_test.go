package watch

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// rig is a hub whose goroutine a test can hold. It needs a synctest bubble.
type rig struct {
	t       *testing.T
	history *history
	hub     *Hub
	stop    context.CancelFunc
}

// withRig runs a subtest with a running hub, at revision 1.
func withRig(t *testing.T, name string, opts Options, test func(*rig)) {
	t.Run(name, func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r := &rig{t: t, history: newHistory()}
			r.hub = New(r.history, opts)
			r.release()
			t.Cleanup(func() { // it runs after the streams are closed
				require.False(t, r.hub.HasDirectoryWatches())
				require.Empty(t, r.hub.directories.watches)
				require.Empty(t, r.hub.mu.notified)
				require.Empty(t, r.hub.mu.following)
			})
			defer r.hold()
			test(r)
		})
	})
}

// hold stops the hub, so that published events are not dispatched until release.
func (r *rig) hold() {
	r.stop()
	synctest.Wait()
}

func (r *rig) release() {
	ctx, stop := context.WithCancel(context.Background())
	r.stop = stop
	go func() { _ = r.hub.Run(ctx) }()
	synctest.Wait()
}

func (r *rig) write(changes ...string) {
	r.hub.Publish(r.history.commit(changes...), r.history.current)
	synctest.Wait()
}

func (r *rig) compact() {
	r.history.compact(r.history.current)
	r.hub.Publish(nil, r.history.current)
	synctest.Wait()
}

func (r *rig) read(connection, key string) {
	r.hub.NoteRead(connection, []byte(key))
	synctest.Wait()
}

// listener is a stream whose client records all responses but the confirmations.
type listener struct {
	*Stream
	t *testing.T

	mu  sync.Mutex
	got []string
}

// open returns a stream whose client does not read before listen.
func (r *rig) open(connection string) *listener {
	l := &listener{Stream: r.hub.NewStream(), t: r.t}
	l.SetConnection(connection)
	r.t.Cleanup(l.Close)
	return l
}

func (l *listener) listen() *listener {
	l.SetTrySend(l.record, func() {})
	go func() {
		for r, err := l.Next(context.Background()); err == nil; r, err = l.Next(context.Background()) {
			l.record(r)
		}
	}()
	return l
}

func (l *listener) record(r Response) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !r.Created && (!r.Canceled || r.CompactRevision > 0) {
		l.got = append(l.got, strings.TrimSpace(format(r)))
	}
	return true
}

// directory returns the request with which kube-apiserver watches a directory.
func directory(name string, start int64) CreateRequest {
	return CreateRequest{Key: []byte(name + "/"), End: []byte(name + "0"), StartRevision: start, ProgressNotify: true}
}

func (l *listener) watch(requests ...CreateRequest) *listener {
	for _, req := range requests {
		require.NoError(l.t, l.Create(context.Background(), req))
	}
	synctest.Wait()
	return l
}

func (l *listener) request() {
	require.NoError(l.t, l.RequestProgress(context.Background()))
	synctest.Wait()
}

// take returns the responses since its last call.
func (l *listener) take() (got []string) {
	synctest.Wait()
	l.mu.Lock()
	defer l.mu.Unlock()
	got, l.got = l.got, nil
	return got
}

func (l *listener) expect(want ...string) {
	l.t.Helper()
	require.Equal(l.t, want, l.take())
}

// follow sends the requests of a client whose reads wait, so that its watches follow the revision.
func (l *listener) follow() {
	l.request()
	time.Sleep(100 * time.Millisecond)
	l.request()
	l.take()
}

// causes has the ways to a progress response for the stream l of the connection "c". The hub may be
// held, so they take its steps after dispatching, as if a Publish had just missed that.
var causes = map[string]func(*rig, *listener){
	"read":    func(r *rig, _ *listener) { r.read("c", "pods") },
	"request": func(_ *rig, l *listener) { l.request() },
	"tick":    func(*rig, *listener) { time.Sleep(25 * time.Minute) },
	"following": func(r *rig, l *listener) {
		l.request()
		l.request()
		r.hub.notifyFollowing()
	},
	"compaction": func(r *rig, _ *listener) {
		r.history.compact(2)
		r.hub.notifyAfterCompaction()
	},
}

// requireNoneAhead checks that the event of a revision has arrived, and that no progress response
// for that revision or a later one came before it. It returns the number of progress responses.
func requireNoneAhead(t *testing.T, got []string, event int64) (progress int) {
	hasEvent := false
	for _, line := range got {
		var id, rev int64
		_, err := fmt.Sscanf(line, "id=%d rev=%d", &id, &rev)
		require.NoError(t, err)
		if strings.Contains(line, ":") {
			hasEvent = hasEvent || strings.Contains(line, fmt.Sprintf(" %d/0:", event))
			continue
		}
		require.True(t, hasEvent || rev < event, "progress is ahead of the event of revision %d: %q", event, got)
		progress++
	}
	require.True(t, hasEvent, "the event of revision %d is missing: %q", event, got)
	return progress
}

func TestProgressIsNeverAheadOfAnEvent(t *testing.T) {
	for name, cause := range causes {
		withRig(t, name+" before dispatching", Options{}, func(r *rig) {
			l := r.open("c").listen().watch(directory("pods", 0))
			r.write("other=1")

			r.hold()
			r.write("pods/a=1")
			r.write("other=2")
			cause(r, l)
			synctest.Wait()
			r.release()

			require.Positive(r.t, requireNoneAhead(r.t, l.take(), 3))
		})

		// The watch starts in the past, or its queue overflows. Its client reads only afterwards.
		for start, state := range []string{"after an overflow", "in a replay"} {
			withRig(t, name+" "+state, Options{QueueResponses: 3, BatchBytes: 1}, func(r *rig) {
				r.write("other=1")
				l := r.open("c").watch(directory("pods", int64(2*start)))
				for range 8 {
					r.write("pods/a=1")
				}
				r.write("other=2")

				r.hold()
				cause(r, l)
				requireNoneAhead(r.t, l.listen().take(), 10)
			})
		}

		withRig(t, name+" before the start", Options{}, func(r *rig) {
			l := r.open("c").listen().watch(directory("pods", 4))
			r.write("other=1")
			r.hold()
			cause(r, l)
			l.expect()
		})
	}
}

func TestOldStreamsGetNothingAfterRestart(t *testing.T) {
	for name, cause := range causes {
		withRig(t, name, Options{}, func(r *rig) {
			live := r.open("c").listen().watch(directory("pods", 0))
			replaying := r.open("d").watch(directory("pods", 1))

			// A read and a request wait for revision 2 when the history is replaced.
			r.hold()
			r.write("other=1")
			r.read("c", "pods")
			live.request()
			r.history.commit("pods/a=new")
			r.hub.Restart(3)
			cause(r, live)
			r.release()
			r.write("pods/b=new")
			live.expect()
			replaying.listen().expect()

			fresh := r.open("c").listen().watch(directory("pods", 0))
			r.write("other=2")
			r.read("c", "pods")
			fresh.expect("id=0 rev=5")
		})
	}
}

func TestNoteRead(t *testing.T) {
	withRig(t, "once if the watch is behind", Options{}, func(r *rig) {
		l := r.open("c").listen().watch(directory("pods", 0))
		r.read("c", "pods")
		l.expect()

		r.write("other=1")
		r.read("c", "pods")
		r.read("c", "pods")
		l.expect("id=0 rev=2")

		r.write("pods/a=1")
		r.read("c", "pods")
		l.expect("id=0 rev=3 3/0:pods/a=1")

		r.write("other=2")
		l.request()
		r.read("c", "pods")
		l.expect("id=-1 rev=4")

		r.write("other=3")
		r.read("c", "pods/")
		l.expect("id=0 rev=5")
	})

	withRig(t, "only that directory on that connection", Options{}, func(r *rig) {
		silent, wider := directory("pods", 0), directory("pods", 0)
		silent.ProgressNotify, wider.End = false, []byte("q")
		l := r.open("c").listen().watch(silent, wider, directory("nodes", 0), directory("pods/a", 0))
		other := r.open("d").listen().watch(directory("pods", 0))
		r.write("other=1")
		r.read("c", "pods")
		l.expect()
		other.expect()
	})

	withRig(t, "after the catch-up", Options{}, func(r *rig) {
		r.write("pods/a=1")
		r.write("other=1")
		l := r.open("c").watch(directory("pods", 2))
		r.read("c", "pods")
		l.listen().expect("id=0 rev=3 2/0:pods/a=1", "id=0 rev=3")
	})

	withRig(t, "later reads do not put it off", Options{}, func(r *rig) {
		l := r.open("c").listen().watch(directory("pods", 0))
		first := r.history.commit("other=1")
		r.read("c", "pods")
		second := r.history.commit("other=2")
		r.read("c", "pods")

		r.hub.Publish(first, 2)
		l.expect("id=0 rev=2")
		r.hub.Publish(second, 3)
		l.expect("id=0 rev=3")
	})

	withRig(t, "one waits for a client that does not read", Options{}, func(r *rig) {
		l := r.open("c").watch(directory("pods", 0))
		for range 500 {
			r.write("other=1")
			r.read("c", "pods")
		}
		require.Len(r.t, l.Stream.mu.progressDue, 1)
		l.listen().expect("id=0 rev=501")
	})

	for ended, name := range []string{"two watches, the first ends", "two watches, the second ends"} {
		withRig(t, name, Options{}, func(r *rig) {
			l := r.open("c").listen().watch(directory("pods", 0), directory("pods", 0))
			r.write("other=1")
			r.read("c", "pods")
			l.expect("id=1 rev=2")
			r.read("c", "pods")
			l.expect("id=0 rev=2")

			require.NoError(r.t, l.Cancel(context.Background(), int64(ended)))
			r.write("other=2")
			r.read("c", "pods")
			l.expect(fmt.Sprintf("id=%d rev=3", 1-ended))
		})
	}

	withRig(t, "no allocation for other keys", Options{}, func(r *rig) {
		r.open("c").listen().watch(directory("pods", 0))
		key := []byte(strings.Repeat("long", 100))
		require.Zero(r.t, testing.AllocsPerRun(100, func() { r.hub.NoteRead("c", key) }))
	})
}

func TestFollowing(t *testing.T) {
	withRig(t, "after reads have waited", Options{}, func(r *rig) {
		l := r.open("c").listen().watch(directory("pods", 0))
		l.follow()
		r.write("other=1")
		l.expect("id=0 rev=2")

		// The next notification waits for its round, but not for another write.
		r.write("other=2")
		l.expect()
		time.Sleep(followGap)
		l.expect("id=0 rev=3")

		time.Sleep(followTime)
		r.write("other=3")
		l.expect()

		// A single request suffices for a while.
		l.request()
		r.write("other=4")
		l.expect("id=-1 rev=4", "id=0 rev=5")
		time.Sleep(waitMemory)
		l.request()
		r.write("other=5")
		l.expect("id=-1 rev=5")
	})

	withRig(t, "not if this member gets the reads", Options{}, func(r *rig) {
		l := r.open("c").listen().watch(directory("pods", 0))
		for range 3 {
			time.Sleep(100 * time.Millisecond)
			r.read("c", "pods")
			l.request()
		}
		l.take()
		r.write("other=1")
		l.expect()
	})
}

func TestNotificationAfterCompaction(t *testing.T) {
	withRig(t, "each watch that is behind", Options{}, func(r *rig) {
		l := r.open("c").listen().watch(
			directory("pods", 0), directory("nodes", 0), CreateRequest{Key: []byte("a"), ProgressNotify: true},
			CreateRequest{Key: []byte("b")}, directory("later", 9))
		r.write("nodes/a=1")
		l.take()
		r.compact()
		l.expect("id=0 rev=2", "id=2 rev=2")

		r.write("other=1")
		l.expect()
	})

	withRig(t, "more watches than the queue holds", Options{QueueResponses: 4}, func(r *rig) {
		l := r.open("c")
		for i := range 20 {
			l.watch(directory(fmt.Sprint(i), 0))
		}
		r.write("other=1")
		r.compact()

		// The notifications leave room for events.
		l.queueProgress(time.Now())
		r.write("0/a=1")
		require.Zero(r.t, r.hub.Stats().Slow)
		require.Len(r.t, l.listen().take(), 20+1)
	})
}

// TestEarlyNotificationsAreBounded runs 100 watches for two seconds, beside 500 writes a second to
// other keys.
func TestEarlyNotificationsAreBounded(t *testing.T) {
	const watches, seconds, writesPerSecond = 100, 2, 500
	for _, c := range []struct {
		name          string
		directories   int  // the number of different ones
		requests      bool // each client requests progress every 100 ms
		readsPerWrite int
		compacts      bool
		least, most   int
	}{
		{name: "no readers", directories: watches},
		{name: "a compaction", directories: watches, compacts: true, least: watches, most: watches},
		{name: "reads", directories: watches, readsPerWrite: 3, least: 3000, most: 3000},
		{name: "reads of one directory", directories: 1, readsPerWrite: 3, least: 3000, most: 3000},
		{name: "reads elsewhere", directories: watches, requests: true, least: 1000, most: 1500 * seconds},
		{name: "both", directories: 1, requests: true, readsPerWrite: 1, least: 2000, most: 1000 + 1500*seconds},
	} {
		withRig(t, c.name, Options{}, func(r *rig) {
			var clients []*listener
			for i := range watches {
				clients = append(clients, r.open("c").listen().watch(directory(fmt.Sprint(i%c.directories), 0)))
			}

			for n := range seconds * writesPerSecond {
				r.write("other=1")
				for i := range c.readsPerWrite {
					r.read("c", fmt.Sprint((n*c.readsPerWrite+i)%c.directories))
				}
				if c.requests { // 100 ms are 50 writes
					clients[2*n%watches].request()
					clients[2*n%watches+1].request()
				}
				if c.compacts && n == writesPerSecond {
					r.compact()
				}
				time.Sleep(time.Second / writesPerSecond)
			}

			early := 0
			for _, l := range clients {
				early += strings.Count(strings.Join(l.take(), "\n"), "id=0")
			}
			r.t.Logf("%d early notifications", early)
			require.GreaterOrEqual(r.t, early, c.least)
			require.LessOrEqual(r.t, early, c.most)
		})
	}
}
