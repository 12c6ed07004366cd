package watch

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// starvedTime writes once in each sampleInterval, and returns for how long the hub is starved.
func starvedTime(hub *Hub, past *history, long time.Duration) (starved time.Duration) {
	for range long / sampleInterval {
		events := past.commit("k=v")
		hub.Publish(events, past.current)
		if hub.IsStarved(time.Now(), 0) {
			starved += sampleInterval
		}
		time.Sleep(sampleInterval)
	}
	return starved
}

// TestStarvedStream: a stream that falls behind counts only if it waits for the server, and only
// for a limited time.
func TestStarvedStream(t *testing.T) {
	never := func() bool { return false }
	samples := 0
	for name, c := range map[string]struct {
		waitsForClient func() bool
		start          int64
		starves        bool
	}{
		"prompt client":   {waitsForClient: never, starves: true},
		"stalled client":  {waitsForClient: func() bool { return true }},
		"slow client":     {waitsForClient: func() bool { samples++; return samples%2 == 0 }},
		"unknown client":  {},
		"beside a replay": {waitsForClient: never, start: 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newScenario(t, Options{QueueResponses: 2})
				defer s.close()
				stream := s.stream("behind")
				stream.SetClientProbe(c.waitsForClient)
				for _, start := range []int64{0, c.start} {
					watch := CreateRequest{Key: []byte("k"), StartRevision: start}
					require.NoError(t, stream.Create(t.Context(), watch))
				}

				starved := starvedTime(s.hub, s.history, 2*maxBacklogAge)
				if !c.starves {
					require.Zero(t, starved)
					return
				}
				require.InEpsilon(t, maxBacklogAge, starved, 0.01)

				// Each time the stream has caught up, only a new backlog counts.
				for range 2 {
					s.recv(stream, 1000, time.Second)
					require.Zero(t, starvedTime(s.hub, s.history, 2*sampleInterval))
					require.Positive(t, starvedTime(s.hub, s.history, time.Second))
				}
			})
		})
	}
}

func TestStarvedHub(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hub, past, _ := fanOut(t, 1, 1, onePrefix) // the hub does not run
		require.InEpsilon(t, maxBacklogAge, starvedTime(hub, past, 2*maxBacklogAge), 0.01)

		hub.dispatchPublished(t.Context())
		require.Zero(t, starvedTime(hub, past, time.Second), "no watch is live, so none waits for the hub")
	})
}

// TestStarvedApplier: an applier that is behind counts only while it reads values for watches.
func TestStarvedApplier(t *testing.T) {
	for _, c := range []struct {
		prevKV    bool
		unapplied uint64
		starves   bool
	}{{true, maxUnapplied + 1, true}, {true, maxUnapplied, false}, {false, maxUnapplied + 1, false}} {
		watch := CreateRequest{Key: []byte("k"), PrevKV: c.prevKV}
		hub, past, _ := fanOut(t, 1, 1, func(int) CreateRequest { return watch })
		now, starved := time.Now(), false
		for range starvedScore {
			events := past.commitCold("k=v")
			require.NoError(t, hub.LoadPrevValues(events, now.Add(time.Hour)))
			hub.Publish(events, past.current)
			hub.dispatchPublished(t.Context())
			now = now.Add(sampleInterval)
			starved = hub.IsStarved(now, c.unapplied)
		}
		require.Equal(t, c.starves, starved, "%+v", c)
	}
}

// TestHubSendsBesideProgressNotifications: the hub sends the events of a watch with progress
// notifications itself, and the notifications still come.
func TestHubSendsBesideProgressNotifications(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScenario(t, Options{ProgressInterval: time.Minute})
		defer s.close()
		stream, sent := s.stream("kubernetes"), ""
		stream.SetTrySend(func(r Response) bool { sent += format(r); return true }, func() {})
		require.NoError(t, stream.Create(t.Context(), CreateRequest{Key: []byte("k"), ProgressNotify: true}))

		time.AfterFunc(time.Second, func() { s.hub.Publish(s.history.commit("k=v"), 2) })
		require.Equal(t, "id=0 rev=1 created\nid=0 rev=2\n", s.recv(stream, 2, time.Hour))
		require.Equal(t, "id=0 rev=2 2/0:k=v\n", sent)
	})
}

// openProbed opens streams with one watch each, whose probes always have the same result.
func openProbed(t *testing.T, s *scenario, count int, waitsForClient bool) (last *Stream) {
	t.Helper()
	for i := range count {
		last = s.stream(fmt.Sprint(waitsForClient, i))
		last.SetClientProbe(func() bool { return waitsForClient })
		require.NoError(t, last.Create(t.Context(), CreateRequest{Key: []byte("k")}))
	}
	return last
}

// TestSlowClientsHideNoStarvedStream: a stream that overflows together with more streams than are
// sampled gets its turn later.
func TestSlowClientsHideNoStarvedStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScenario(t, Options{QueueResponses: 2, BatchRevisions: 1})
		defer s.close()
		prompt := openProbed(t, s, 1, false) // the hub serves the oldest watch last
		openProbed(t, s, maxSampledStreams, true)
		starvedTime(s.hub, s.history, time.Second)

		s.recv(prompt, 5, time.Second)
		require.Positive(t, starvedTime(s.hub, s.history, time.Second))
	})
}

// TestBacklogAgesWhileNotSampled: streams that wait for their turn do not prolong the brake.
func TestBacklogAgesWhileNotSampled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScenario(t, Options{QueueResponses: 2})
		defer s.close()
		openProbed(t, s, maxSampledStreams, false)
		starvedTime(s.hub, s.history, time.Second)

		late := s.stream("late")
		late.SetClientProbe(func() bool { return false })
		require.NoError(t, late.Create(t.Context(), CreateRequest{Key: []byte("k")}))
		require.InEpsilon(t, maxBacklogAge, starvedTime(s.hub, s.history, 2*maxBacklogAge), 0.02)
	})
}

// TestReadsForSlowClientsDoNotCount: the applier's reads count only while their watch keeps up,
// also if other watches are live.
func TestReadsForSlowClientsDoNotCount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScenario(t, Options{QueueResponses: 2})
		defer s.close()
		slow := s.stream("slow")
		require.NoError(t, slow.Create(t.Context(), CreateRequest{Key: []byte("k"), PrevKV: true}))
		require.NoError(t, s.stream("idle").Create(t.Context(), CreateRequest{Key: []byte("other"), PrevKV: true}))
		starves := func() bool {
			events := s.history.commitCold("k=v")
			require.NoError(t, s.hub.LoadPrevValues(events, time.Now().Add(time.Hour)))
			s.hub.Publish(events, s.history.current)
			time.Sleep(sampleInterval)
			return s.hub.IsStarved(time.Now(), maxUnapplied+1)
		}

		starvedTime(s.hub, s.history, time.Second) // the queue overflows
		for range 2 * starvedScore {
			require.False(t, starves())
		}
		s.recv(slow, 1000, time.Second)
		require.True(t, starves())
	})
}
