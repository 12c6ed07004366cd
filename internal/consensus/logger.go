package consensus

import (
	"fmt"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
)

// raftLogger is raft.Logger over zap. Tools wait for raft's lines ("became leader at term 2"), so
// they keep their text and level, under etcd's logger name.
type raftLogger struct{ lg *zap.Logger }

// impossibleState is the panic value for a violated invariant, in raft or in this package. The loop
// recovers it and stops the member with its text.
type impossibleState struct{ text string }

// lostEntries is the value with which raft panics if the leader says that entries are committed
// which this member's log does not have. A leader says so only of entries that this member has
// acknowledged in the leader's term (bcastHeartbeat and sendHeartbeat in raft.go of raft v3.7.0).
// So the cause is outside raft: the member was started on an old copy of its directory, or its disk
// has lost data.
type lostEntries struct{ committed, last any }

// lostEntriesFormat is the text of that panic (commitTo in log.go of raft v3.7.0).
const lostEntriesFormat = "tocommit(%d) is out of range [lastIndex(%d)]. Was the raft log corrupted, truncated, or lost?"

func newRaftLogger(lg *zap.Logger) raftLogger {
	// One frame for the method, one for log.
	return raftLogger{lg: lg.Named("raft").WithOptions(zap.AddCallerSkip(2))}
}

func (l raftLogger) log(level zapcore.Level, v []any) {
	if e := l.lg.Check(level, ""); e != nil {
		e.Message = fmt.Sprint(v...)
		e.Write()
	}
}

func (l raftLogger) logf(level zapcore.Level, format string, v []any) {
	if e := l.lg.Check(level, ""); e != nil {
		e.Message = fmt.Sprintf(format, v...)
		e.Write()
	}
}

// infoLevel returns the level for an info message of raft. It lowers one message to debug level:
// that about a repeated acknowledgement of entries that are already in the log. With asynchronous
// storage writes, raft logs it for every other append. etcd does not use such writes and never
// prints it.
func infoLevel(format string) zapcore.Level {
	if format == "entry at index %d missing from unstable log; ignoring" {
		return zapcore.DebugLevel
	}
	return zapcore.InfoLevel
}

func (l raftLogger) Debug(v ...any) { l.log(zapcore.DebugLevel, v) }

func (l raftLogger) Debugf(format string, v ...any) { l.logf(zapcore.DebugLevel, format, v) }

func (l raftLogger) Info(v ...any) { l.log(zapcore.InfoLevel, v) }

func (l raftLogger) Infof(format string, v ...any) { l.logf(infoLevel(format), format, v) }

func (l raftLogger) Warning(v ...any) { l.log(zapcore.WarnLevel, v) }

func (l raftLogger) Warningf(format string, v ...any) { l.logf(zapcore.WarnLevel, format, v) }

func (l raftLogger) Error(v ...any) { l.log(zapcore.ErrorLevel, v) }

func (l raftLogger) Errorf(format string, v ...any) { l.logf(zapcore.ErrorLevel, format, v) }

// Fatal implements raft.Logger, as do the methods below. raft calls them when its state is
// impossible. They do not end the process: the panic ends the loop, whose owner stops the other
// parts of the member in order.
func (l raftLogger) Fatal(v ...any) { panic(impossibleState{fmt.Sprint(v...)}) }

func (l raftLogger) Fatalf(format string, v ...any) {
	panic(impossibleState{fmt.Sprintf(format, v...)})
}

func (l raftLogger) Panic(v ...any) { panic(impossibleState{fmt.Sprint(v...)}) }

func (l raftLogger) Panicf(format string, v ...any) {
	if format == lostEntriesFormat && len(v) == 2 {
		panic(lostEntries{committed: v[0], last: v[1]})
	}
	panic(impossibleState{fmt.Sprintf(format, v...)})
}

// panicError is the error for a value recovered from raft.
func panicError(r any) error {
	switch p := r.(type) {
	case lostEntries:
		return fmt.Errorf(
			"%w: its raft log ends at index %d, the leader has its acknowledgement for %d. It runs on an older copy of its "+
				"data directory, or its disk has lost what was synced: start it on its newest directory, or remove it from the cluster and "+
				"add it again empty", ErrLostEntries, p.last, p.committed)
	case impossibleState:
		return fmt.Errorf("%w: %s", ErrImpossible, p.text)
	}
	return fmt.Errorf("%w: %v", ErrImpossible, r)
}
