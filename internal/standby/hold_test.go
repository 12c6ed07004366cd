package standby

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/client/remote"
)

const mb = 1_000_000

func TestPlanHold(t *testing.T) {
	now := time.Unix(1000, 0)
	slow := downloads{rate: mb, trustedUntil: now.Add(time.Second)}
	costly := downloads{rate: mb, growth: 2 * mb, trustedUntil: slow.trustedUntil}
	for name, tc := range map[string]struct {
		known downloads
		quota int64
		alarm bool
		want  time.Duration // 0 for a refusal
	}{
		"the size limits it":            {quota: 2000 * mb, want: 20 * time.Second},
		"the headroom limits it":        {quota: 70 * mb, want: 15 * time.Second},
		"no link would do":              {quota: 51 * mb},
		"a slow link with headroom":     {known: slow, quota: 2000 * mb, want: 110 * time.Second},
		"a slow link without headroom":  {known: slow, quota: 70 * mb},
		"the link may have improved":    {known: downloads{rate: mb}, quota: 70 * mb, want: 15 * time.Second},
		"a fenced etcd does not grow":   {known: slow, quota: 50 * mb, alarm: true, want: 110 * time.Second},
		"an etcd without a quota":       {known: slow, quota: -1, want: 110 * time.Second},
		"the last hold has cost double": {known: costly, quota: 150 * mb},
	} {
		t.Run(name, func(t *testing.T) {
			u := usage{at: now, size: 50 * mb, inUse: 50 * mb, quota: tc.quota, refusesPuts: tc.alarm}
			got, err := tc.known.planHold(u, mb)
			require.Equal(t, tc.want, got)
			if tc.want != 0 {
				return
			}

			_, flag, _ := strings.Cut(err.Error(), "--quota-backend-bytes=")
			_, err = fmt.Sscan(flag, &u.quota)
			require.NoError(t, err)
			_, err = tc.known.planHold(u, mb)
			require.NoError(t, err, "the named quota suffices")
		})
	}
}

func TestHold(t *testing.T) {
	began := time.Unix(1000, 0)
	before := usage{at: began, size: 60 * mb, inUse: 40 * mb, quota: 100 * mb}
	h := &hold{before: before, began: began, limit: 20 * time.Second}
	for second := range int64(4) {
		require.NoError(t, h.advance(time.Unix(1000+second, 0), second*mb, (60-second)*mb))
	}
	require.ErrorIs(t, h.advance(time.Unix(1004, 0), 4*mb, 56*mb), errHoldTooShort)

	var d downloads
	d.learn(h, usage{at: time.Unix(1004, 0), inUse: 48 * mb}, time.Unix(1004, 0))
	require.Equal(t, downloads{rate: mb, growth: 2 * mb, trustedUntil: time.Unix(1084, 0)}, d)

	require.NoError(t, h.checkHeadroom(usage{size: 80 * mb, inUse: 80 * mb, quota: 100 * mb}))
	require.Error(t, h.checkHeadroom(usage{size: 89 * mb, inUse: 89 * mb, quota: 100 * mb}))
	require.Error(t, h.checkHeadroom(usage{size: 92 * mb, inUse: 72 * mb, quota: 100 * mb}), "free pages stay unused")
}

func TestCopiesInVainPause(t *testing.T) {
	var d downloads
	now := time.Unix(1000, 0)
	d.expectCatchUp(now)
	require.NoError(t, d.checkPause(now))
	d.expectCatchUp(now)
	require.ErrorContains(t, d.checkPause(now), "for 1m0s")
	d.caughtUp()
	require.NoError(t, d.checkPause(now))
}

func TestGauge(t *testing.T) {
	g := &gauge{last: usage{at: time.Unix(0, 0), revision: 100, inUse: 10 * mb}}
	_, isKnown := g.growth()
	require.False(t, isKnown)

	g.add(usage{at: time.Unix(1, 0), revision: 200, inUse: 11 * mb})
	g.add(usage{at: time.Unix(2, 0), revision: 300, inUse: 5 * mb}) // a compaction
	g.addBacklog(0, 100, 3*mb)
	require.EqualValues(t, 5*mb, g.bytesAfter(0))
	require.EqualValues(t, 1.5*mb, g.bytesAfter(150))
	require.Zero(t, g.bytesAfter(300))

	growth, isKnown := g.growth()
	require.True(t, isKnown)
	require.InDelta(t, 1.65*mb, growth, 0.05*mb)
}

func TestMeasureBacklog(t *testing.T) {
	const limit = 8 * mb
	type run struct{ revisions, bytes int64 }
	for name, tc := range map[string]struct {
		history []run
		fits    bool
		maxRead int64
	}{
		"nothing":                {fits: true},
		"many small revisions":   {history: []run{{21_000, 250}}, fits: true, maxRead: limit},
		"too many of any size":   {history: []run{{mb, 250}}},
		"large revisions":        {history: []run{{10_000, 50_000}}, maxRead: 2 * limit},
		"medium revisions":       {history: []run{{19_000, 5000}}, maxRead: limit / 4},
		"small after large ones": {history: []run{{10_000, 50_000}, {3000, 250}}, maxRead: 53 * mb},
		"a bulk load first":      {history: []run{{342, 100_000}, {300, 250}}, maxRead: 2 * limit},
		"one large at the end":   {history: []run{{21_000, 250}, {1, mb / 2}}, fits: true, maxRead: limit},
	} {
		t.Run(name, func(t *testing.T) {
			sizes := []int64{0}
			for _, r := range tc.history {
				for range r.revisions {
					sizes = append(sizes, r.bytes)
				}
			}
			var read int64
			bytes, err := measureBacklog(0, int64(len(sizes)-1), limit, func(first, last int64) (sum int64, _ error) {
				for _, size := range sizes[first : last+1] {
					sum += size
				}
				read += sum
				return sum, nil
			})
			require.NoError(t, err)
			require.Equal(t, tc.fits, bytes <= limit)
			require.LessOrEqual(t, read, tc.maxRead)
		})
	}
}

func TestEnforcesDeadline(t *testing.T) {
	for version, want := range map[string]bool{
		"3.5.23": false, "3.5.30": true, "3.6.8": false, "3.6.9": true, "3.7.0-rc.1": true, "": false,
	} {
		require.Equal(t, want, enforcesDeadline(version, false), version)
		require.False(t, enforcesDeadline(version, true), version)
	}
}

// tests/standby uses the gateway of the real etcd.
func TestGateway(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		assert.True(t, r.URL.Path == "/metrics" || r.Header.Get("Authorization") == "token")
		io.WriteString(w, map[string]string{
			"/metrics":                 "other 1\netcd_server_quota_backend_bytes 1e+08\n",
			"/v3/kv/range":             `{"header":{"cluster_id":"10"}}`,
			"/v3/maintenance/snapshot": `{"result":{"remaining_bytes":"7","blob":"YQ=="}}{"error":{"message":"late"}}`,
		}[r.URL.Path])
	}))
	defer server.Close()
	l := &link{Connection: &remote.Connection{URL: server.URL}}
	g := l.newGateway()
	g.token = "token"
	defer g.close()

	require.NoError(t, g.check(t.Context(), 10))
	require.ErrorContains(t, g.check(t.Context(), 11), "leads to cluster a")
	next, err := g.openSnapshot(t.Context())
	require.NoError(t, err)
	part, err := next()
	require.NoError(t, err)
	require.Equal(t, []any{uint64(7), "a"}, []any{part.RemainingBytes, string(part.Blob)})
	_, err = next()
	require.EqualError(t, err, "late")

	require.EqualValues(t, 100*mb, l.readQuota(t.Context()))
	server.Close()
	require.Zero(t, l.readQuota(t.Context()))
}

func TestAssumeQuota(t *testing.T) {
	u := usage{version: "3.5.37", size: 40 * mb, inUse: 40 * mb}
	require.EqualValues(t, 90*mb, assumeQuota(u, 90*mb).quota)
	require.EqualValues(t, defaultQuota, assumeQuota(usage{version: "3.6.0"}, 90*mb).quota)

	guess := assumeQuota(u, 0)
	require.EqualValues(t, 50*mb, guess.quota)
	_, err := new(downloads).planHold(guess, 10*mb)
	require.ErrorIs(t, err, errUnknownQuota)

	u.size = guess.quota
	require.Equal(t, guess.quota, assumeQuota(u, 0).quota, "a download must not raise it")
}

func TestHoldWithoutDeadline(t *testing.T) {
	u := usage{size: 47 * mb, inUse: 47 * mb, quota: 100 * mb}
	require.NoError(t, checkHoldWithoutDeadline(u, commitBytes, time.Minute))
	require.ErrorIs(t, checkHoldWithoutDeadline(u, commitBytes, time.Hour), errNoHeadroom)
	require.ErrorIs(t, checkHoldWithoutDeadline(u, mb, time.Minute), errNoHeadroom)

	u.quota = u.quotaFor((time.Minute + tcpTimeout).Seconds() * mb)
	require.NoError(t, checkHoldWithoutDeadline(u, mb, time.Minute))
	require.NoError(t, checkHoldWithoutDeadline(usage{quota: 1, refusesPuts: true}, mb, time.Minute))
}
