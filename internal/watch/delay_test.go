package watch

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// TestDelayEvents: a stream that delays events gets all of them in order, in few responses, and
// none later than its pause.
func TestDelayEvents(t *testing.T) {
	for name, tc := range map[string]struct {
		options      Options
		keys         []string // each has a watch; only "k" is written
		maxResponses int
	}{
		"one watch":     {keys: []string{"k"}, maxResponses: 21},
		"an idle watch": {keys: []string{"k", "idle"}, maxResponses: 21},
		"two watches":   {keys: []string{"k", "k"}, maxResponses: 400},
		// a watch that fell behind would get 9 for 10 writes
		"a short queue": {keys: []string{"k"}, options: Options{QueueResponses: 8}, maxResponses: 51},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				// a pause never ends at the time of a write
				const pause, writes = 10*time.Millisecond + time.Microsecond, 200
				s := newScenario(t, tc.options)
				defer s.close()
				st := s.hub.NewStream()
				defer st.Close()
				st.DelayEvents(pause)
				next, left := map[int64]int64{}, 0 // the revision that each watch must get next, and the events of all
				for _, key := range tc.keys {
					require.NoError(t, st.Create(t.Context(), CreateRequest{Key: []byte(key)}))
					r, err := st.Next(t.Context())
					require.NoError(t, err)
					if next[r.WatchID] = r.Revision + 1; key == "k" {
						left += writes
					}
				}
				began, first := time.Now(), next[0]
				go func() {
					for i := range writes {
						s.hub.Publish(s.history.commit(fmt.Sprint("k=", i)), first+int64(i))
						time.Sleep(time.Millisecond)
					}
				}()
				responses := 0
				for ; left > 0; responses++ {
					r, err := st.Next(t.Context())
					require.NoError(t, err)
					for _, e := range r.Events {
						require.Equal(t, next[r.WatchID], e.Main)
						require.LessOrEqual(t, e.Main, r.Revision)
						require.LessOrEqual(t, time.Since(began)-time.Duration(e.Main-first)*time.Millisecond, pause)
						next[r.WatchID]++
						left--
					}
				}
				require.LessOrEqual(t, responses, tc.maxResponses)
				time.Sleep(time.Millisecond) // the writer ends
			})
		})
	}
}

// TestColdValuesAreNotJoined: a joined response reads no more from the history than a single one.
func TestColdValuesAreNotJoined(t *testing.T) {
	resident := Response{PrevKV: true, Events: []Event{{Prev: []byte("v")}}}
	cold := Response{PrevKV: true, Events: []Event{{PrevRef: KVRef{Main: 1, Size: 1 << 20}}}}
	d := eventDelay{pause: time.Second}
	var lengths []int
	for _, r := range d.joinResponses([]Response{resident, resident, cold, cold, resident, {}, resident}) {
		lengths = append(lengths, len(r.Events))
	}
	require.Equal(t, []int{2, 1, 1, 1, 0, 1}, lengths)
}
