package telemetry

import (
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
)

// waitKey is the key of the field of WaitsFor.
const waitKey = "dolmen.waits-for"

// WaitsFor marks a log line of the level info or above as the reason why a start does not go on.
// what completes "waiting for". The field is not written to the log; see OnWait.
func WaitsFor(what string) zap.Field {
	return zap.Field{Key: waitKey, Type: zapcore.SkipType, String: what}
}

// OnWait makes a logger call report for each line with WaitsFor, also if its level hides the line.
// Any goroutine may call report.
func OnWait(report func(what string)) zap.Option {
	return zap.WrapCore(func(core zapcore.Core) zapcore.Core { return zapcore.NewTee(core, waitCore(report)) })
}

// waitCore is a core that only reports the fields of WaitsFor.
type waitCore func(what string)

func (waitCore) Enabled(level zapcore.Level) bool { return level >= zapcore.InfoLevel }

func (c waitCore) With([]zapcore.Field) zapcore.Core { return c }

func (c waitCore) Check(entry zapcore.Entry, checked *zapcore.CheckedEntry) *zapcore.CheckedEntry {
	if !c.Enabled(entry.Level) {
		return checked
	}
	return checked.AddCore(entry, c)
}

func (c waitCore) Write(_ zapcore.Entry, fields []zapcore.Field) error {
	for _, f := range fields {
		if f.Key == waitKey {
			c(f.String)
		}
	}
	return nil
}

func (waitCore) Sync() error { return nil }
