//go:build rocksdb

package rocksdb

// #include "bridge.h"
import "C"

import (
	"fmt"
	"path/filepath"
	"strings"
	"syscall"
	"time"
	"unsafe"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
)

// takeErrorText returns an error's text and frees it.
func takeErrorText(cerr *C.char) string {
	defer C.rocksdb_free(unsafe.Pointer(cerr))
	return C.GoString(cerr)
}

// corruption is the prefix of RocksDB's errors about damaged data.
const corruption = "Corruption: "

// systemErrors are the errors of the operating system that callers look for. They are recognized by
// their texts, because the C API provides nothing else.
func systemErrors() map[string]syscall.Errno {
	return map[string]syscall.Errno{
		"Permission denied":       syscall.EACCES,
		"No space left on device": syscall.ENOSPC,
		"Disk quota exceeded":     syscall.EDQUOT,
		"Input/output error":      syscall.EIO,
		"Too many open files":     syscall.EMFILE,
		"Read-only file system":   syscall.EROFS,
	}
}

// translateError converts the text of an error of RocksDB to an error. The error names the
// operation. It wraps engine.ErrCorrupt if data is damaged, and then names the file, or at least
// the directory. It wraps an error of the operating system if the text has one.
func (e *Engine) translateError(op, text string) error { return translateError(e.name, op, text) }

// translateError converts the text of an error of RocksDB to an error of the operation op on the
// database in dir. The result wraps engine.ErrCorrupt or a system error, if the text reports one.
func translateError(dir, op, text string) error {
	// Some of RocksDB's texts do not say which directory or file they mean. Add the path to them.
	text = strings.Replace(text, "While fsync: a directory", "While fsync: the directory "+dir, 1)

	if detail, damaged := strings.CutPrefix(text, corruption); damaged {
		// Replace the words "CURRENT file" by the path of that file.
		detail = strings.Replace(detail, currentFile+" file", filepath.Join(dir, currentFile), 1)
		if namesDir := strings.Contains(op+detail, dir); !namesDir {
			op += " in " + dir
		}
		return engine.WithAdvice(fmt.Errorf("rocksdb: %s: %w: %s", op, engine.ErrCorrupt, detail))
	}

	// If the text ends with the message of a system error, wrap that error in place of the message.
	for suffix, errno := range systemErrors() {
		if rest, found := strings.CutSuffix(text, suffix); found {
			return engine.WithAdvice(fmt.Errorf("rocksdb: %s: %s%w", op, rest, errno))
		}
	}
	return fmt.Errorf("rocksdb: %s: %s", op, text)
}

// wrapRead converts the error of a call that changes nothing, nil if there is none. Damaged data
// stops the engine.
func (e *Engine) wrapRead(op string, cerr *C.char) error {
	if cerr == nil {
		return nil
	}
	text := takeErrorText(cerr)
	err := e.translateError(op, text)
	if strings.HasPrefix(text, corruption) {
		e.failure.RecordError(err)
	}
	return err
}

// wrapWrite converts the error of a commit or a flush, nil if there is none. Any such error stops
// the engine, because RocksDB refuses all further writes after it.
func (e *Engine) wrapWrite(op string, cerr *C.char) error {
	if cerr == nil {
		return nil
	}
	err := e.translateError(op, takeErrorText(cerr))
	e.failure.RecordError(err)
	return err
}

// checkStopped checks whether a background error has stopped RocksDB, which then refuses commits.
// The C API does not report this, so checkStopped commits an empty batch. It records and returns
// the error of this commit.
func (e *Engine) checkStopped(op string) error {
	var cerr *C.char
	C.rocksdb_write(e.db, e.probe, e.emptyBatch, &cerr)
	if cerr != nil && strings.HasPrefix(C.GoString(cerr), "Result incomplete: ") {
		C.rocksdb_free(unsafe.Pointer(cerr)) // a commit would have to wait for flushes, but RocksDB would accept it
		return nil
	}
	return e.wrapWrite(op, cerr)
}

// watchInterval is the interval at which watchFailures looks for errors of flushes and compactions
// in the background. The C API has no callback for them, and they are not returned by any call
// until the next commit or flush.
const watchInterval = time.Second

// watchFailures polls RocksDB for errors of its background work, such as flushes and compactions,
// until the engine closes or has failed. Each poll also does three other jobs:
//   - It schedules the delayed removal of obsolete files (see retainedFiles).
//   - It gives new files the owner of the directory.
//   - It logs the beginning and the end of a write stall.
func (e *Engine) watchFailures() {
	defer close(e.watchEnded)
	ticker := deadline.NewTicker(watchInterval)
	defer ticker.Stop()

	// These are the results of the previous check.
	var errorsSeen uint64
	wasStalled := false

	for {
		select {
		case <-e.closing:
			return
		case <-e.failure.Failed():
			return
		case <-ticker.C:
		}

		e.files.collectRemoved()
		files.InheritOwners(e.name)

		// RocksDB reports only the number of background errors, so a change means a new error.
		if n := e.intProperty(propErrors); n != errorsSeen {
			errorsSeen = n
			// A compaction that fails for lack of space loses nothing and is retried. Every other
			// error stops RocksDB. checkStopped then records the failure, which ends this loop.
			if e.checkStopped("background work") == nil {
				e.log.Error("a compaction failed and will be retried; check whether the disk is full",
					zap.String("directory", e.name))
			}
		}

		if stalled := e.intProperty(propStopped) != 0; stalled != wasStalled {
			wasStalled = stalled
			if stalled {
				e.log.Warn("commits wait for flushes or compactions", zap.String("directory", e.name))
			} else {
				e.log.Info("commits have resumed", zap.String("directory", e.name))
			}
		}
	}
}
