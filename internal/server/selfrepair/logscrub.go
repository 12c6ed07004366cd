package selfrepair

import (
	"context"
	"errors"
	"io"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

// Log is the open raft log. *wal.Log implements it, and documents the methods.
type Log interface {
	Scrub(pace io.Writer) error
	EndSegment() (next uint64)
	DeleteBefore(seq uint64) (isDone bool, err error)
}

// LogConfig gives a LogScrubber access to a running member.
type LogConfig struct {
	Logger *zap.Logger
	Log    Log

	// IsDamaged is true from the discovery of damage until a scrub passes. Only the scrubber sets it.
	IsDamaged *atomic.Bool

	// HasRoom reports whether the disk can take a new segment. A failure to begin one would stop the
	// member, which could not start again.
	HasRoom func() bool

	// AppendEntry commits and applies an entry without effect.
	AppendEntry func(context.Context) error

	// RequestFlush is member.Flusher.RequestFlush.
	RequestFlush func()
}

// LogScrubber finds damage in the raft log before a start does, and makes the damaged part needless.
// It needs no other member: the running member has the content of its log in memory or in its engine.
type LogScrubber struct {
	LogConfig
	wake chan struct{}
}

// NewLogScrubber returns a scrubber. Run starts it.
func NewLogScrubber(c LogConfig) *LogScrubber {
	return &LogScrubber{LogConfig: c, wake: make(chan struct{}, 1)}
}

// RequestScrub makes Run begin a scrub soon. It does not block.
func (s *LogScrubber) RequestScrub() { chans.Wake(s.wake) }

// Run scrubs at intervals until ctx ends.
func (s *LogScrubber) Run(ctx context.Context) error {
	for pause := firstScrub; ; pause = scrubPause {
		select {
		case <-ctx.Done():
			return nil
		case <-s.wake:
		case <-time.After(pause):
		}
		s.Scrub(ctx)
	}
}

// Scrub reads the log. After damage, it returns only when it has replaced the damaged part and a
// further scrub has passed, or when ctx ends.
func (s *LogScrubber) Scrub(ctx context.Context) {
	// The pause grows, so that a disk that damages every new segment does not cause endless flushes.
	for pause := time.Duration(0); deadline.Sleep(ctx, pause); pause = min(max(2*pause, minPause), maxPause) {
		paced := &pacedDiscard{ctx: ctx}
		switch err := findLasting(ctx, func() error { return s.Log.Scrub(paced) }); {
		case ctx.Err() != nil:
		case err == nil:
			if s.IsDamaged.Swap(false) {
				s.Logger.Warn("replaced the damaged part of the raft log; check this machine's disk and memory")
			}
			s.Logger.Info("scrubbed the raft log, and found no damage")
			return
		case isDamagedFile(err):
			s.IsDamaged.Store(true)
			s.Logger.Error("found damage in the raft log; do not stop this member until it has replaced that part",
				zap.Error(err))
			s.replaceSegments(ctx)
		default:
			s.Logger.Warn("could not scrub the raft log; the next scrub tries again", zap.Error(err))
			if !s.IsDamaged.Load() {
				return
			}
		}
	}
}

// entriesPerRound is one entry that ends the old segment, and two in the new one. A start reads the
// segment before the new one unless its checkpoint is above the new one's first entry.
const entriesPerRound = 3

var errNoRoom = errors.New("the disk is short of space")

// replaceSegments continues the log in a new segment, and deletes all earlier ones as soon as a start
// can do without them. That takes a majority, and the backup's spool may delay it.
func (s *LogScrubber) replaceSegments(ctx context.Context) {
	var next uint64 // the number of the new segment, 0 until it is requested
	advance := func() (err error) {
		if next == 0 && !s.HasRoom() {
			return errNoRoom
		}
		if next == 0 {
			next = s.Log.EndSegment()
		}
		for i := 0; i < entriesPerRound && err == nil; i++ {
			err = s.AppendEntry(ctx)
		}
		s.RequestFlush()
		return err
	}

	for pause := minPause; ; pause = min(2*pause, maxPause) {
		err := advance()
		if !deadline.Sleep(ctx, pause) {
			return
		}
		if err == nil {
			var isDone bool
			if isDone, err = s.Log.DeleteBefore(next); isDone && err == nil {
				return
			}
		}
		s.Logger.Warn("the damaged part of the raft log is still needed; trying again", zap.Error(err))
	}
}
