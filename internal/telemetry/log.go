// Package telemetry writes a member's structured log in etcd's format, exports traces of requests,
// and counts the requests for "dolmen top".
package telemetry

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"github.com/coreos/go-systemd/v22/journal"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// logTime is etcd's timestamp format, always with microseconds, so that log pipelines for etcd can
// parse Dolmen's log.
const logTime = "2006-01-02T15:04:05.000000Z0700"

const journalOutput = "systemd/journal"

// The log omits most of many identical lines, so that a failing disk or a client in a loop does not
// fill it. Of those within a second, it writes the first sampleFirst and then one in
// sampleThereafter. The numbers are those of etcd.
const (
	sampleFirst      = 100
	sampleThereafter = 100
)

// LogOptions configures a Logger.
type LogOptions struct {
	// Level is the lowest level that is written: debug, info, warn, error, panic or fatal.
	Level string
	// Console selects human-readable lines instead of one JSON object per line.
	Console bool
	// Outputs are "default" or "stderr", "stdout", "systemd/journal", or file paths to append to.
	// A path of /dev/null discards everything.
	Outputs []string
	// Rotation, if not nil, rotates the files of Outputs.
	Rotation *Rotation
	// Stdout and Stderr are the writers for the outputs of these names.
	Stdout, Stderr io.Writer
}

// Rotation configures the rotation of log files.
type Rotation struct {
	MaxSize    int  `json:"maxsize"`    // MB that a file may grow to; 0 is 100
	MaxAge     int  `json:"maxage"`     // days that a renamed file is kept; 0 keeps it
	MaxBackups int  `json:"maxbackups"` // renamed files to keep; 0 keeps all
	LocalTime  bool `json:"localtime"`  // name files by local time instead of UTC
	Compress   bool `json:"compress"`   // gzip renamed files
}

// ParseRotation parses the JSON of --log-rotation-config-json. Its errors have etcd's texts.
func ParseRotation(text string) (*Rotation, error) {
	var (
		rotation  Rotation
		syntax    *json.SyntaxError
		wrongType *json.UnmarshalTypeError
	)
	err := json.Unmarshal([]byte(text), &rotation)
	switch {
	case err == nil:
		return &rotation, nil
	case errors.As(err, &syntax):
		return nil, fmt.Errorf("improperly formatted log rotation config: %w", err)
	case errors.As(err, &wrongType):
		return nil, fmt.Errorf("invalid log rotation config: %w", err)
	default:
		return nil, fmt.Errorf("fail to unmarshal log rotation config: %w", err)
	}
}

// Logger is a zap logger and its outputs. An output that stalls delays a line only briefly, and
// then loses lines until it moves again.
type Logger struct {
	*zap.Logger
	// Level is the lowest level that is written. It may be changed at any time.
	Level zap.AtomicLevel
	// Output writes a text to all outputs as it is, and stalls as little as a log line.
	Output io.Writer

	files   []fileOutput
	dropped atomic.Uint64
}

// fileOutput is an output, and the file to which it writes.
type fileOutput struct {
	*output
	file logFile
}

// Dropped returns the number of lines that stalled or failing outputs have lost.
func (l *Logger) Dropped() uint64 { return l.dropped.Load() }

// HasFiles reports whether one of the outputs is a file.
func (l *Logger) HasFiles() bool { return len(l.files) > 0 }

// Reopen opens the log files again by their paths, as logrotate expects after it has renamed them.
func (l *Logger) Reopen() error {
	var failed error
	for _, f := range l.files {
		failed = errors.Join(failed, f.call(f.file.reopen))
	}
	return failed
}

// Close flushes and closes the log files. Lines logged afterwards are lost, and so are those that
// still wait for a stalled output.
func (l *Logger) Close() error {
	// Syncing a terminal or a pipe returns an error. Only files matter here, and closing them
	// reports their errors.
	_ = l.Sync()
	return l.closeFiles()
}

// NewLogger returns a logger that writes to the outputs in o. It fails if the journal cannot be
// reached, the level is unknown, or a file without rotation cannot be opened.
func NewLogger(o LogOptions) (*Logger, error) {
	level, err := zapcore.ParseLevel(o.Level)
	if err != nil {
		return nil, fmt.Errorf("log level: %w", err)
	}

	// With the journal as output, the lines must be JSON, because journalWriter reads the level
	// from them.
	encoder := newEncoder(o.Console && !slices.Contains(o.Outputs, journalOutput))

	logger := &Logger{Level: zap.NewAtomicLevelAt(level)}
	sink, err := logger.openOutputs(o, encoder)
	if err != nil {
		return nil, errors.Join(err, logger.closeFiles())
	}

	core := zapcore.NewSamplerWithOptions(
		zapcore.NewCore(encoder, sink, logger.Level), time.Second, sampleFirst, sampleThereafter)
	logger.Output = sink
	logger.Logger = zap.New(core, zap.AddCaller(), zap.AddStacktrace(zapcore.ErrorLevel), zap.ErrorOutput(sink))
	return logger, nil
}

// AtLeast makes a logger drop lines below a level, in addition to lines below its own level.
// zap.IncreaseLevel does not work if the logger's own level is higher, and that can change at any
// time.
func AtLeast(level zapcore.Level) zap.Option {
	return zap.WrapCore(func(core zapcore.Core) zapcore.Core { return atLeast{core, level} })
}

// atLeast is a core that drops lines below a level.
type atLeast struct {
	zapcore.Core
	level zapcore.Level
}

func (l atLeast) Enabled(level zapcore.Level) bool { return level >= l.level && l.Core.Enabled(level) }

func (l atLeast) With(fields []zapcore.Field) zapcore.Core {
	return atLeast{l.Core.With(fields), l.level}
}

func (l atLeast) Check(entry zapcore.Entry, checked *zapcore.CheckedEntry) *zapcore.CheckedEntry {
	if entry.Level < l.level {
		return checked
	}
	return l.Core.Check(entry, checked)
}

// closeFiles closes the log files that were opened so far. A stalled one is no error, because the
// caller might block as it reports that.
func (l *Logger) closeFiles() error {
	var failed error
	for _, f := range l.files {
		if err := f.call(f.file.Close); !errors.Is(err, errStalled) {
			failed = errors.Join(failed, err)
		}
	}
	return failed
}

// openOutputs returns one writer for all outputs. Duplicate outputs are used once. If one of them
// is /dev/null, the writer discards everything. The opened files are in l.files, also after an
// error.
func (l *Logger) openOutputs(o LogOptions, encoder zapcore.Encoder) (zapcore.WriteSyncer, error) {
	outputs := slices.Clone(o.Outputs)
	slices.Sort(outputs)
	outputs = slices.Compact(outputs)
	if slices.Contains(outputs, os.DevNull) {
		return zapcore.AddSync(io.Discard), nil
	}

	var sinks []zapcore.WriteSyncer
	add := func(w io.Writer) *output {
		added := &output{writer: w, encoder: encoder, total: &l.dropped}
		sinks = append(sinks, added)
		return added
	}

	hasStderr := false
	for _, name := range outputs {
		switch name {
		case "default", "stderr": // the same output under two names
			if !hasStderr {
				add(o.Stderr)
			}
			hasStderr = true
		case "stdout":
			add(o.Stdout)
		case journalOutput:
			journal, err := openJournal(o.Stderr)
			if err != nil {
				return nil, fmt.Errorf("log output %s: %w", journalOutput, err)
			}
			add(journal)
		default:
			file, err := openFile(name, o.Rotation, o.Stderr)
			if err != nil {
				return nil, err
			}
			l.files = append(l.files, fileOutput{add(file), file})
		}
	}
	return zapcore.NewMultiWriteSyncer(sinks...), nil
}

// CheckOutputs returns the error with which NewLogger would fail to open outputs without rotation.
// It creates no file.
func CheckOutputs(outputs []string) error {
	if slices.Contains(outputs, os.DevNull) {
		return nil
	}
	for _, name := range outputs {
		var err error
		switch name {
		case "default", "stderr", "stdout":
		case journalOutput:
			_, err = openJournal(nil)
		default:
			const createsParents = false
			err = files.CheckAppendable(name, createsParents)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// newEncoder returns the encoder of log lines: plain text if console is set, and otherwise JSON.
// The JSON has the keys level, ts, caller and msg, which tools for etcd's logs expect.
func newEncoder(console bool) zapcore.Encoder {
	keys := zapcore.EncoderConfig{
		LevelKey: "level", TimeKey: "ts", CallerKey: "caller", MessageKey: "msg",
		NameKey: "logger", StacktraceKey: "stacktrace",
		LineEnding:     zapcore.DefaultLineEnding,
		EncodeLevel:    zapcore.LowercaseLevelEncoder,
		EncodeTime:     zapcore.TimeEncoderOfLayout(logTime),
		EncodeDuration: zapcore.StringDurationEncoder,
		EncodeCaller:   zapcore.ShortCallerEncoder,
	}
	if console {
		return zapcore.NewConsoleEncoder(keys)
	}
	return zapcore.NewJSONEncoder(keys)
}

// journalWriter sends JSON log lines to systemd's journal, with the priority that corresponds to
// their level, so that journalctl -p can filter them. Lines that the journal refuses go to
// fallback.
type journalWriter struct {
	send     func(message string, priority journal.Priority, vars map[string]string) error
	fallback io.Writer
}

// openJournal returns a writer to the journal. It fails if the journal's socket cannot be reached.
func openJournal(fallback io.Writer) (*journalWriter, error) {
	if !journal.Enabled() {
		return nil, errors.New("can't find journal; run under systemd or choose another --log-outputs")
	}
	return &journalWriter{send: journal.Send, fallback: fallback}, nil
}

// Write implements io.Writer. Each call must pass one line.
func (w *journalWriter) Write(line []byte) (int, error) {
	var head struct{ Level, Caller string }
	if err := json.Unmarshal(line, &head); err != nil {
		return 0, fmt.Errorf("journal: line is not JSON: %w", err)
	}
	err := w.send(string(line), journalPriority(head.Level), map[string]string{
		"PACKAGE":           filepath.Dir(head.Caller),
		"SYSLOG_IDENTIFIER": filepath.Base(os.Args[0]),
	})
	if err != nil {
		return w.fallback.Write(line)
	}
	return len(line), nil
}

// journalPriority returns the journal's priority for the name of a log level. An unknown name
// counts as info.
func journalPriority(level string) journal.Priority {
	parsed, err := zapcore.ParseLevel(level)
	switch {
	case err != nil || parsed == zapcore.InfoLevel:
		return journal.PriInfo
	case parsed == zapcore.DebugLevel:
		return journal.PriDebug
	case parsed == zapcore.WarnLevel:
		return journal.PriWarning
	case parsed == zapcore.ErrorLevel:
		return journal.PriErr
	default: // dpanic, panic and fatal
		return journal.PriCrit
	}
}
