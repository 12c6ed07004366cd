package past

import (
	"context"
	"encoding/json"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/client/remote"
)

// TestSilentMember: a paused member costs little, and a healthy first member is the only one asked.
func TestSilentMember(t *testing.T) {
	getJSON := func(ctx context.Context, url string, answer any) error {
		switch member, _, _ := strings.Cut(url, "/"); member {
		case "paused":
			<-ctx.Done()
			return ctx.Err()
		case "etcd":
			return remote.ErrNoPage
		case "spare":
			t.Error("a member was asked needlessly")
		}
		return json.Unmarshal([]byte(`[{"revision":7}]`), answer)
	}

	for urls, want := range map[string]struct {
		took  time.Duration
		found int
	}{
		"healthy spare":        {0, 1},
		"paused healthy spare": {hedgeDelay, 1},
		"etcd paused healthy":  {hedgeDelay, 1},
		"paused etcd":          {hedgeDelay + stragglerTimeout, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			m, began := Members{URLs: strings.Fields(urls), GetJSON: getJSON}, time.Now()
			require.Len(t, m.FindTimes(t.Context(), []int64{7}), want.found, urls)
			require.Equal(t, want.took, time.Since(began), urls)

			// Further questions for writers do not wait again.
			writers, began := NewWriters(m), time.Now()
			for range 3 {
				require.Len(t, writers.Find(t.Context(), []int64{7}), want.found, urls)
			}
			require.Equal(t, want.took, time.Since(began), urls)
		})
	}
}
