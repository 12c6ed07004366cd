package feed

import (
	"bytes"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

func TestGatherer(t *testing.T) {
	event := func(revision int64) *mvccpb.Event {
		return &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: []byte("a"), ModRevision: revision}}
	}
	g := Gatherer{Next: 5, MayMiss: true}
	whole, err := g.Add([]*mvccpb.Event{event(6), event(6), event(7)}, true)
	require.NoError(t, err)
	require.Len(t, whole, 1)
	require.Len(t, whole[0].Events, 2)
	whole, err = g.Add([]*mvccpb.Event{event(7)}, false)
	require.NoError(t, err)
	require.Len(t, whole[0].Events, 2)
	_, err = g.Add([]*mvccpb.Event{event(9)}, false)
	require.ErrorContains(t, err, "sent revision 9 instead of 8")

	g = Gatherer{Next: 1}
	big := event(1)
	big.Kv.Value = bytes.Repeat([]byte("x"), 1<<20)
	for range maxRevisionBytes >> 20 {
		whole, err = g.Add([]*mvccpb.Event{big}, true)
		require.Empty(t, whole)
	}
	require.ErrorContains(t, err, "changes more than 256 MiB at once")
}

func TestLag(t *testing.T) {
	var l Lag
	start := time.Unix(1000, 0)
	at := func(seconds int) time.Time { return start.Add(time.Duration(seconds) * time.Second) }
	check := func(revision int64, now time.Time, revisions int64, d time.Duration) {
		t.Helper()
		n, behind := l.Behind(revision, now)
		require.Equal(t, revisions, n)
		require.Equal(t, d, behind)
	}
	check(5, start, 0, 0)
	l.AddSample(5, at(0))
	l.AddSample(9, at(1))
	l.AddSample(12, at(2))
	check(5, at(3), 7, 3*time.Second)
	check(10, at(3), 2, 2*time.Second)
	check(12, at(4), 0, 0)
	for i := range 2 * maxSamples {
		l.AddSample(int64(13+i), at(3+i))
	}
	require.Len(t, l.samples, maxSamples)
	check(12, at(2*maxSamples+2), 2*maxSamples, 2*maxSamples*time.Second)
}
