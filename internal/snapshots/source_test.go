package snapshots

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/engine"
)

// slowReader is data of which each piece takes some work.
type slowReader func()

func (r slowReader) Read(p []byte) (int, error) {
	r()
	return len(p), nil
}

// TestSlowData: a client waits for data that takes long to make. It is not taken for one that does
// not read.
func TestSlowData(t *testing.T) {
	now := time.Unix(1000, 0)
	var o *transfer
	requireGoesOn := func() {
		ended, err := o.tryAbort(errStalled, now, time.Minute)
		require.NoError(t, err)
		require.False(t, ended)
	}
	released := 0
	o = newTransfer(func() time.Time { return now }, nil, slowReader(func() {
		now = now.Add(time.Hour)
		requireGoesOn()
	}), func() error { released++; return nil })
	_, err := o.Read(make([]byte, 1))
	require.NoError(t, err)
	requireGoesOn()
	now = now.Add(time.Minute)
	ended, err := o.tryAbort(errStalled, now, time.Minute)
	require.NoError(t, err)
	require.True(t, ended)
	_, err = o.Read(make([]byte, 1))
	require.ErrorIs(t, err, errStalled)
	requireGoesOn() // it has ended before
	require.NoError(t, o.Close())
	require.Equal(t, 1, released)
}

// TestEndWhileRead: a stop leaves no transfer out, not even one that is being read.
func TestEndWhileRead(t *testing.T) {
	var sent transfers
	ended, released := make(chan struct{}), 0
	release := func() error { released++; return nil }
	read := newTransfer(time.Now, nil, slowReader(func() {
		go func() {
			sent.abortAll(consensus.ErrStopped)
			close(ended)
		}()
	}), release)
	require.NoError(t, sent.add(read))
	require.NoError(t, sent.add(newTransfer(time.Now, nil, nil, release)))
	_, err := read.Read(make([]byte, 1))
	require.NoError(t, err)
	<-ended
	require.Equal(t, 2, released)
	_, err = read.Read(make([]byte, 1))
	require.ErrorIs(t, err, consensus.ErrStopped)
	require.Empty(t, sent.list())
	require.ErrorIs(t, sent.add(newTransfer(time.Now, nil, nil, release)), consensus.ErrStopped)
}

// TestGiveUpWhileRead: a read that takes long does not hold up the checks. They end its transfer
// the next time.
func TestGiveUpWhileRead(t *testing.T) {
	s, eng := openState(t)
	current, letGo := eng.PinCurrent()
	letGo()
	full := errors.New("the disk is nearly full")
	source := sourceOf(t, s, eng)
	source.CheckSpace = func() error { return full }
	b := NewBackup(source, nil)
	for reason, tc := range map[error]struct {
		of    engine.Engine
		check func()
	}{
		errReplaced: {emptyEngine(t), func() { b.abortStale(&b.transfers, time.Now(), idleTimeout) }},
		full:        {current, func() { b.makeRoom(time.Now().Add(fullDiskTimeout)) }},
	} {
		released := 0
		o := newTransfer(time.Now, tc.of, slowReader(tc.check), func() error { released++; return nil })
		require.NoError(t, b.transfers.add(o))
		_, err := o.Read(make([]byte, 1))
		require.NoError(t, err)
		require.Zero(t, released)
		tc.check()
		require.Equal(t, 1, released)
		_, err = o.Read(make([]byte, 1))
		require.ErrorIs(t, err, reason)
	}
}
