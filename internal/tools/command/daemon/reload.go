package daemon

import (
	"context"
	"errors"
	"os"
	"os/signal"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/etcd/pkg/v3/netutil"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

const (
	// pollInterval is how often the configuration file is read to see whether it has changed.
	pollInterval = 2 * time.Second
	// reloadStopTimeout is how long the program waits at its end for a reload in progress, which
	// may hang with its disk.
	reloadStopTimeout = time.Second
)

// reloadTriggers has the channels that trigger a look at the configuration file.
type reloadTriggers struct {
	hangups <-chan os.Signal
	clock   <-chan time.Time
}

// notifyHangups returns a channel for SIGHUP. Before the call the signal ends the process.
func notifyHangups() <-chan os.Signal {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGHUP)
	return signals
}

// reloader applies changes of the configuration file to a running member.
type reloader struct {
	lg     *telemetry.Logger
	member runningMember

	// running is the configuration of the member, as it was read, without the defaults that
	// Config.Complete adds.
	running *config.Config

	// accepted equals running. Other goroutines may read it, also while a reload hangs.
	accepted atomic.Pointer[config.Config]

	// lastSeen is the content of the file at the last look. lastTried is its content at the last
	// reload, whether that succeeded or not.
	lastSeen, lastTried content

	// nextStart is the completed configuration in the file, if that is valid and must be checked
	// again. Otherwise it is nil. startErr is the result of the last check.
	nextStart *config.Config
	startErr  error
}

// content is the text of a file, or the reason for which it cannot be read.
type content struct{ text, failure string }

// readContent reads a file. An error becomes part of the content, so that it is reported only once
// while it lasts.
func readContent(path string) content {
	file, err := config.ReadFile(path)
	if err != nil {
		return content{failure: err.Error()}
	}
	return content{text: file.Text}
}

// newReloader returns the reloader of a member that starts with running. The caller sets its
// member.
func newReloader(lg *telemetry.Logger, running *config.Config) *reloader {
	// The member starts with this text, so only a different text needs a reload.
	text := content{text: running.File.Text}
	r := &reloader{lg: lg, running: running, lastTried: text, lastSeen: text}
	r.accepted.Store(running)
	return r
}

// forReopened returns the reloader of a member that follows that of r, with its last settings. It
// reloads the file once, so that the new member learns of mistakes and of settings that wait.
func (r *reloader) forReopened() *reloader {
	next := newReloader(r.lg, r.accepted.Load())
	next.lastTried = content{}
	return next
}

// startReloader starts a goroutine that applies changes of the configuration file to a member. The
// returned function ends the goroutine, and waits at most reloadStopTimeout for it.
func startReloader(r *reloader, triggers reloadTriggers) (end func()) {
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		r.run(ctx, triggers)
	}()
	return func() {
		cancel()
		select {
		case <-ended:
		case <-time.After(reloadStopTimeout):
		}
	}
}

// run reopens the log and reloads the file after each SIGHUP, and looks for changes of the file at
// each tick of the clock, until ctx ends.
func (r *reloader) run(ctx context.Context, triggers reloadTriggers) {
	path := r.running.File.Path
	for {
		select {
		case <-ctx.Done():
			return
		case <-triggers.hangups:
			r.reopenLog()
			switch {
			case path != "":
				r.reload(readContent(path))
			case !r.lg.HasFiles():
				r.lg.Warn(
					"received SIGHUP, but there is nothing to reload: only settings from a --config-file can change while the member runs")
			}
		case <-triggers.clock:
			if path != "" {
				r.reloadIfChanged(readContent(path))
				r.checkNextStart()
			}
		}
	}
}

// reopenLog reopens the log files, if there are any.
func (r *reloader) reopenLog() {
	switch err := r.lg.Reopen(); {
	case err != nil:
		r.lg.Warn("cannot reopen the log files", zap.Error(err))
	case r.lg.HasFiles():
		r.lg.Info("reopened the log files")
	}
}

// reloadIfChanged reloads the file if it differs from the last one that was tried, and was the same
// at the last look. A file that has just changed may be half written, so it is reloaded at the next
// look.
func (r *reloader) reloadIfChanged(current content) {
	if current != r.lastTried && current == r.lastSeen {
		r.reload(current)
	}
	r.lastSeen = current
}

// reload applies the present content of the file to the member and to the level of the log, and
// logs the result. After an error the member keeps its configuration.
func (r *reloader) reload(current content) {
	r.lastTried, r.lastSeen = current, current
	path := zap.String("path", r.running.File.Path)
	next, changed, needRestart, err := r.reloadMember(current)
	r.nextStart, r.startErr = nil, nil
	if err == nil || errors.Is(err, config.ErrNeedsRestart) {
		file := config.File{Path: r.running.File.Path, Text: current.text}
		fromFile, _, _ := config.FromFile(file, engines.DescribeAll()) // it was validated
		r.nextStart = r.running.ForRestart(fromFile)
		r.nextStart.Complete(netutil.GetDefaultHost)
		if r.checkNextStart(); len(needRestart) == 0 && r.startErr == nil {
			r.nextStart = nil // the member checks the files that it uses
		}
		r.member.ReportWaitingSettings(needRestart)
	} else {
		r.member.ReportConfigFile(err)
		r.member.ReportWaitingSettings(nil)
	}
	if err != nil {
		r.lg.Warn("cannot reload the configuration file; nothing has changed", path, zap.Error(err))
		return
	}
	r.running = next
	r.accepted.Store(next)

	weaker := slices.DeleteFunc(slices.Clone(changed), func(c config.Change) bool { return !c.ReducesProtection })
	logResult := func() {
		if len(weaker) > 0 {
			r.lg.Warn("the reloaded configuration file reduces protection", path, zap.Stringers("weaker", weaker))
		}
		r.lg.Info("reloaded the configuration file", path, zap.Stringers("changed", changed),
			zap.Stringers("needs-restart", needRestart))
	}

	// A level above info would hide the result, so such a level is set after logging. Any other
	// level is set first, because the old level might hide the result.
	level, _ := zapcore.ParseLevel(next.Log.Level) // it was validated
	if level > zapcore.InfoLevel {
		logResult()
		r.lg.Level.SetLevel(level)
		return
	}
	r.lg.Level.SetLevel(level)
	logResult()
}

// checkNextStart tells the member whether a restart would accept its settings. It runs at each
// look, because the files that they name can break or be corrected while the configuration file
// stays the same.
func (r *reloader) checkNextStart() {
	if r.nextStart == nil {
		return
	}
	err := r.member.CheckRestart(context.Background(), r.nextStart)
	r.member.ReportConfigFile(err)
	if err != nil && r.startErr == nil {
		r.lg.Warn("a restart would fail with the settings in the configuration file", zap.Error(err))
	}
	r.startErr = err
}

// reloadMember applies to the member those settings of a file that may change while it runs. next
// is the member's configuration from now on. changed lists the settings that were applied, and
// needRestart those that differ but cannot change now.
//
// After an error the member is unchanged, and the other results are as those of Config.MergeFile.
func (r *reloader) reloadMember(
	current content,
) (next *config.Config, changed, needRestart []config.Change, err error) {
	if current.failure != "" {
		return nil, nil, nil, errors.New(current.failure)
	}

	file := config.File{Path: r.running.File.Path, Text: current.text}
	fromFile, notices, err := config.FromFile(file, engines.DescribeAll())
	notices.Log(r.lg.Logger)
	if err != nil {
		return nil, nil, nil, err
	}
	if next, changed, needRestart, err = r.running.MergeFile(fromFile); err != nil {
		return nil, nil, needRestart, err
	}
	return next, changed, needRestart, r.member.Reload(next)
}
