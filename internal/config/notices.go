package config

import (
	"fmt"
	"slices"
	"strings"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
)

// Notice is a log line that will be written when there is a logger.
type Notice struct {
	Level   zapcore.Level
	Message string
	Fields  []zap.Field
}

// Notices are log lines in the order in which they arose.
type Notices []Notice

// Log writes the notices to lg.
func (n Notices) Log(lg *zap.Logger) {
	for _, one := range n {
		lg.Log(one.Level, one.Message, one.Fields...)
	}
}

func (n *Notices) info(message string, fields ...zap.Field) {
	*n = append(*n, Notice{zapcore.InfoLevel, message, fields})
}

func (n *Notices) warn(message string, fields ...zap.Field) {
	*n = append(*n, Notice{zapcore.WarnLevel, message, fields})
}

// NewWarningLogger returns a logger for tools that predict a start. It passes each warning to
// report, as a sentence with its fields.
func NewWarningLogger(report func(warning string)) *zap.Logger {
	return zap.New(warningCore{LevelEnabler: zapcore.WarnLevel, report: report})
}

type warningCore struct {
	zapcore.LevelEnabler
	report func(string)
	fields []zap.Field
}

// With implements zapcore.Core.
func (c warningCore) With(fields []zap.Field) zapcore.Core {
	c.fields = slices.Concat(c.fields, fields)
	return c
}

// Check implements zapcore.Core.
func (c warningCore) Check(entry zapcore.Entry, checked *zapcore.CheckedEntry) *zapcore.CheckedEntry {
	if !c.Enabled(entry.Level) {
		return checked
	}
	return checked.AddCore(entry, c)
}

// Write implements zapcore.Core.
func (c warningCore) Write(entry zapcore.Entry, fields []zap.Field) error {
	warning, values := entry.Message, zapcore.NewMapObjectEncoder()
	for _, f := range slices.Concat(c.fields, fields) {
		f.AddTo(values)
		value := fmt.Sprint(values.Fields[f.Key])
		if f.Key == "environment-variable" { // the value of an unknown variable may be secret
			value, _, _ = strings.Cut(value, "=")
		}
		warning += fmt.Sprintf(" (%s: %s)", f.Key, value)
	}
	c.report(warning)
	return nil
}

// Sync implements zapcore.Core.
func (warningCore) Sync() error { return nil }
