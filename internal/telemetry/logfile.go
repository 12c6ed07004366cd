package telemetry

import (
	"fmt"
	"io"
	"os"

	"gopkg.in/natefinch/lumberjack.v2"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// logFile is a file to which the log is appended. It is not safe for concurrent use.
type logFile interface {
	io.WriteCloser
	// reopen continues in the file that has the path now, and creates it if it is missing.
	reopen() error
}

// openFile opens or creates a log file. Without rotation, it returns an error if the file cannot be
// opened. With rotation, it writes a warning to stderr instead.
func openFile(path string, rotation *Rotation, stderr io.Writer) (logFile, error) {
	if rotation == nil {
		file := &plainFile{path: path}
		return file, file.reopen()
	}

	file := rotatedFile{&lumberjack.Logger{
		Filename: path, MaxSize: rotation.MaxSize, MaxAge: rotation.MaxAge, MaxBackups: rotation.MaxBackups,
		LocalTime: rotation.LocalTime, Compress: rotation.Compress,
	}}

	// The member still starts, as in etcd: each log line tries to open the file.
	if err := file.reopen(); err != nil {
		// If writing to stderr fails too, there is no other place for the warning.
		_, _ = fmt.Fprintf(stderr, "log lines are lost until the log file can be opened: %v\n", err)
	}
	return file, nil
}

// plainFile is a log file that only other programs rotate.
type plainFile struct {
	*os.File
	path string
}

// reopen keeps the old file if the new one cannot be opened.
func (f *plainFile) reopen() error {
	next, err := os.OpenFile(f.path, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return fmt.Errorf("log output: %w", err)
	}
	files.InheritOwner(f.path)

	old := f.File
	f.File = next
	if old == nil {
		return nil
	}
	return old.Close()
}

// rotatedFile is a log file that the member rotates itself.
type rotatedFile struct{ *lumberjack.Logger }

func (f rotatedFile) reopen() error {
	if err := f.Close(); err != nil {
		return err
	}
	_, err := f.Write(nil)         // lumberjack opens the file at the first write
	files.InheritOwner(f.Filename) // does nothing if the file could not be created
	return err
}
