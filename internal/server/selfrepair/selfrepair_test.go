package selfrepair

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/wal"
)

func TestIsDamagedFile(t *testing.T) {
	failed := func(op string, errno syscall.Errno) error {
		return fmt.Errorf("file x: %w", &fs.PathError{Op: op, Path: "x", Err: errno})
	}
	for err, want := range map[error]bool{
		failed("read", syscall.EIO):     true,
		failed("read", syscall.ENODATA): true,
		engine.ErrCorrupt:               true,
		wal.ErrCorrupt:                  true,
		failed("open", syscall.EIO):     false,
		failed("open", syscall.EMFILE):  false,
		context.Canceled:                false,
	} {
		require.Equal(t, want, isDamagedFile(err), err)
	}
}

func TestOnlyLastingErrorsCount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for failures, want := range []error{nil, nil, nil, syscall.EIO} {
			require.Equal(t, want, findLasting(t.Context(), func() error {
				if failures--; failures >= 0 {
					return syscall.EIO
				}
				return nil
			}))
		}
	})
}

func TestRecordSound(t *testing.T) {
	known, later := datadir.Damage{Engine: "engine", Reason: "no marker"}, datadir.Damage{Engine: "engine"}
	for name, test := range map[string]struct{ record, want datadir.Repairs }{
		"known damage has gone": {datadir.Repairs{Damage: known, Scrubbed: "7.sst"}, datadir.Repairs{}},
		"a read has found more": {datadir.Repairs{Damage: later}, datadir.Repairs{Damage: later}},
		"the exchange has begun": {
			datadir.Repairs{Damage: known, Exchange: &datadir.Exchange{}},
			datadir.Repairs{Damage: known, Exchange: &datadir.Exchange{}},
		},
	} {
		recordSound(&test.record, known)
		require.Equal(t, test.want, test.record, name)
	}
}

func TestCollectTurn(t *testing.T) {
	silent, refuses := context.DeadlineExceeded, peers.ErrRefused
	voters := []membership.Member{{ID: 0}, {ID: 1}, {ID: 2}}
	for _, test := range []struct {
		answers []error
		want    error
	}{
		{[]error{nil, nil, nil}, nil},
		{[]error{silent, nil, nil}, nil},
		{[]error{nil, nil, refuses}, errNoTurn},
		{[]error{silent, nil, silent}, errFewVoters},
	} {
		got := collectTurn(voters, func(m membership.Member) error { return test.answers[m.ID] })
		require.Equal(t, test.want, got, test.answers)
	}
}

func TestOnlyAdministratorsSeeLostKeys(t *testing.T) {
	lost := &mvcc.LostValues{Keys: 1, Names: []string{"secret"}}
	require.Equal(t, lost.Names, describeLost(lost, true).Names)
	require.Empty(t, describeLost(lost, false).Names)
	require.Equal(t, 1, describeLost(lost, false).Keys)
}

// fakeLog is a damaged log. It releases the damaged segment when isCheckpointed is set.
type fakeLog struct{ isEnded, isCheckpointed, isDeleted atomic.Bool }

func (l *fakeLog) Scrub(io.Writer) error {
	if l.isDeleted.Load() {
		return nil
	}
	return wal.ErrCorrupt
}

func (l *fakeLog) EndSegment() uint64 {
	l.isEnded.Store(true)
	return 1
}

func (l *fakeLog) DeleteBefore(uint64) (bool, error) {
	l.isDeleted.Store(l.isEnded.Load() && l.isCheckpointed.Load())
	return l.isDeleted.Load(), nil
}

func TestLogStaysDamagedUntilAScrubPasses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log fakeLog
		var isDamaged, hasRoom atomic.Bool
		s := NewLogScrubber(LogConfig{
			Logger: zap.NewNop(), Log: &log, IsDamaged: &isDamaged, HasRoom: hasRoom.Load,
			AppendEntry: func(context.Context) error { return nil }, RequestFlush: func() {},
		})
		go func() { _ = s.Run(t.Context()) }()

		time.Sleep(time.Hour)
		require.True(t, isDamaged.Load())
		require.False(t, log.isEnded.Load(), "a new segment could fail on a full disk")

		hasRoom.Store(true)
		time.Sleep(time.Hour)
		require.True(t, log.isEnded.Load())
		require.True(t, isDamaged.Load(), "the backup's spool holds the checkpoint back")

		log.isCheckpointed.Store(true)
		time.Sleep(time.Hour)
		require.False(t, isDamaged.Load())
	})
}
