package writer

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/bulk"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// scratchDir is the directory in RestoreTesterConfig.Dir for the temporary files of a restore.
const scratchDir = "restoring"

// RemoveScratch removes the temporary files of a restore. They are left behind if the member was
// killed during a test restore.
func RemoveScratch(fsys files.System, dir string) error {
	return fsys.RemoveAll(filepath.Join(dir, scratchDir))
}

// skipError is the reason for which a test restore could not be completed. It does not mean that
// the archive is wrong.
type skipError string

func (e skipError) Error() string { return string(e) }

// elsewhere is advice for members that cannot restore.
const elsewhere = "run 'dolmen backup verify' on another machine"

// interrupted is the reason of a pause if the member was killed during the last test restore.
const interrupted = "the member was killed during the last test restore, " +
	"perhaps because there was too little memory for both; " +
	elsewhere

// copies is the disk space that a restore needs, as a multiple of the size of the data, rounded up.
const copies = 3

// memoryReserve returns how much memory must stay free during a restore. If a container runs out of
// memory, the system may kill the member too.
func (d *RestoreTester) memoryReserve() int64 { return d.MemoryBytes / 4 }

// findObstacle returns why this member cannot run a test restore at present, "" if it can.
func (d *RestoreTester) findObstacle() string {
	diskNeeded, diskFree := copies*d.DataBytes(), d.FreeBytes()
	switch {
	case d.Program == "":
		return "this member runs inside another program, which cannot restore; " + elsewhere
	case len(PublicKeys(d.Settings().Recipients)) > 0:
		return "the backup is encrypted, and members do not have the private key; " + elsewhere
	case diskFree < diskNeeded:
		// diskFree can be negative, see FreeBytes. The message names what is missing, because two
		// rounded sizes could look equal.
		return fmt.Sprintf("the disk has %s left for it, and it needs %s more; make room, or %s",
			units.FormatBytes(diskFree), units.FormatBytes(diskNeeded-diskFree), elsewhere)
	}

	if need, free := d.MemoryBytes+d.memoryReserve(), d.FreeMemory(); free < need {
		return fmt.Sprintf("%s of memory are free, and it needs %s more; %s", units.FormatBytes(free),
			units.FormatBytes(need-free), elsewhere)
	}

	// Only one restore may run at a time, so the process of the last test restore must have ended.
	if d.leftover != nil {
		select {
		case <-d.leftover:
			d.leftover = nil
		default:
			return "the process of the last test restore hangs on the backup's file system"
		}
	}
	return ""
}

// restore tests that the archive at the URL target can be restored. point is the point ID of the
// archive's newest state. restore returns the revision and the time of the restored state, and
// leaves Restored.At to the caller. A skipError means that the test could not be completed, and
// says nothing about the archive.
//
// The command "backup verify" does the work in a temporary directory. It loads the second newest
// full snapshot and replays the entries after it. When the replay reaches the newest full snapshot,
// the command compares the data with that snapshot.
func (d *RestoreTester) restore(ctx context.Context, target, point string) (*protocol.TestRestoreState, error) {
	scratch := filepath.Join(d.Dir, scratchDir)
	if err := errors.Join(RemoveScratch(d.Files, d.Dir), d.Files.MkdirAll(scratch, files.DirMode)); err != nil {
		return nil, skipError(fmt.Sprintf("create a directory for the restore: %v", err))
	}
	defer func() {
		if err := RemoveScratch(d.Files, d.Dir); err != nil {
			d.Logger.Warn(
				"could not remove the temporary files of a test restore of the backup; the next one or a restart does",
				zap.Error(err))
		}
	}()

	ctx, cancel := context.WithTimeoutCause(ctx, maxTime,
		skipError("the restore did not finish within a day; "+elsewhere))
	defer cancel()
	out, err := d.runProgram(ctx, makeArgs(target, point, scratch, &d.Settings().S3))
	if err != nil {
		return nil, err
	}

	var result struct {
		Revision  int64     `json:"revision"`
		Time      time.Time `json:"time"`
		Compared  string    `json:"compared_with"`
		IsSuspect bool      `json:"suspect"`
	}
	if err := json.Unmarshal(out, &result); err != nil {
		return nil, fmt.Errorf("read the result of 'backup verify': %w", err)
	}
	if result.IsSuspect {
		return nil, skipError("a CORRUPT alarm has put the newest full snapshot in doubt")
	}
	if result.Compared == "" { // the command has compared the data with no full snapshot
		return nil, skipError(
			"the backup has a CORRUPT alarm or a gap before its newest full snapshot, so that no other one leads to it")
	}
	return &protocol.TestRestoreState{Revision: result.Revision, Time: result.Time}, nil
}

// makeArgs returns the arguments for the command "backup verify". They include all settings for S3,
// even empty ones, because the command would otherwise take them from the environment.
func makeArgs(target, point, scratch string, s3 *live.S3) []string {
	return []string{
		"backup", "verify", "--json", "--at=" + point, "--scratch-dir=" + scratch,
		"--backup-s3-endpoint=" + s3.Endpoint, "--backup-s3-region=" + s3.Region,
		"--backup-s3-path-style=" + strconv.FormatBool(s3.PathStyle),
		"--backup-s3-credentials=" + s3.Credentials, "--backup-s3-ca-file=" + s3.CAFile, "--", target,
	}
}

const (
	// maxTime ends a restore from a target that never answers.
	maxTime = 24 * time.Hour

	// watchInterval is how often the memory and the disk of a restore are measured.
	watchInterval = time.Second

	// leaveTimeout is how long to wait for a killed process to end. A process that waits for a file
	// system does not end before the file system answers.
	leaveTimeout = 5 * time.Second

	// maxOutput is how much of the program's output is kept. The result has some hundred bytes, and
	// the beginning of an error is enough.
	maxOutput = 4 << 10

	// heapShare is the part of the memory, in percent, that Go's heap may have. The rest is for
	// memory outside of the heap.
	heapShare = 75
)

// runProgram runs d.Program as a new process, and returns its standard output. args are those of
// the command "backup verify". If there is an error, the caller must ignore the output.
//
// The process is killed if ctx ends, if memory or disk space runs short (see findExcess), or, on
// Linux, if the member's process ends. If a killed process does not end within leaveTimeout,
// runProgram returns anyway. d.leftover then prevents further test restores until it ends.
func (d *RestoreTester) runProgram(ctx context.Context, args []string) ([]byte, error) {
	ctx, kill := context.WithCancelCause(ctx)
	defer kill(nil)

	out, errs := &headWriter{}, &headWriter{}
	cmd := exec.CommandContext(ctx, d.Program, args...)

	// The program chooses its commands by its name. Under the name etcd, it lacks "backup verify".
	cmd.Args[0] = "dolmen"

	// The restore shares the machine with the member, so it gets one processor and a limited heap.
	cmd.Env = append(os.Environ(), protocol.TestRestoreVariable+"=1", "GOMAXPROCS=1",
		"GOMEMLIMIT="+strconv.FormatInt(d.MemoryBytes/100*heapShare, 10))
	cmd.Stdout, cmd.Stderr, cmd.WaitDelay, cmd.SysProcAttr = out, errs, leaveTimeout, newAttributes()

	// newAttributes asks Linux to kill the new process when its parent ends. For Linux, the parent
	// is the thread that calls Start. Locking that thread keeps it alive during the restore.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if err := cmd.Start(); err != nil {
		return nil, skipError(fmt.Sprintf("start the program: %v", err))
	}
	lowerPriority(cmd.Process.Pid)

	var pacing sync.WaitGroup
	defer pacing.Wait()
	whileRunning, stopPacing := context.WithCancel(ctx)
	defer stopPacing()
	pacing.Go(func() { bulk.PaceChild(whileRunning, cmd.Process) })

	var exit error // valid when ended is closed
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		exit = cmd.Wait()
	}()

	watch := time.NewTicker(watchInterval)
	defer watch.Stop()
	for {
		select {
		case <-ended:
			if ctx.Err() != nil {
				return nil, context.Cause(ctx) // the process was killed, and the cause says why
			}
			return out.text.Bytes(), explainExit(exit, errs.text.String())
		case <-watch.C:
			if excess := d.findExcess(cmd.Process.Pid); excess != "" {
				kill(skipError(excess))
			}
		case <-ctx.Done():
			// exec.CommandContext kills the process. A process that is blocked in a file system
			// does not end even then, so the wait is limited.
			patience := time.NewTimer(leaveTimeout)
			defer patience.Stop()
			select {
			case <-ended:
			case <-patience.C:
				d.leftover = ended
			}
			return nil, context.Cause(ctx)
		}
	}
}

// findExcess returns why a running restore must be ended, because memory or disk space is short,
// and "" if it may continue.
func (d *RestoreTester) findExcess(pid int) string {
	switch {
	case privateBytes(pid) > d.MemoryBytes:
		return fmt.Sprintf("the restore takes more than %s of memory; %s", units.FormatBytes(d.MemoryBytes), elsewhere)
	case d.FreeMemory() < d.memoryReserve():
		return "memory ran low during the restore; " + elsewhere
	case d.FreeBytes() < 0:
		return "the disk became too full during the restore; make room, or " + elsewhere
	}
	return ""
}

// explainExit turns the exit of "backup verify" into the error of the test restore, nil after a
// success. It is not meant for a process that runProgram has killed. err is the result of Cmd.Wait,
// and printed is the text on the process's standard error.
//
// A skipError means that the process could not test the archive. Any other error means that the
// archive cannot be restored, or differs from the members' data.
func explainExit(err error, printed string) error {
	var exit *exec.ExitError
	switch {
	case err == nil:
		return nil
	case !errors.As(err, &exit):
		return skipError(fmt.Sprintf("run 'backup verify': %v", err))
	case exit.Sys().(syscall.WaitStatus).Signaled():
		return skipError(fmt.Sprintf(
			"the restore was ended by a signal (%v), perhaps because the machine has too little memory; %s",
			exit, elsewhere))
	}

	// The process has ended with an exit status. Its own message is the better error, if it has
	// one.
	printed = strings.TrimPrefix(strings.TrimSpace(printed), "Error: ")
	switch {
	case printed == "":
		return err
	case exit.ExitCode() == protocol.TestRestoreUnavailable:
		return skipError(printed)
	}
	return errors.New(printed)
}

// headWriter keeps the first maxOutput bytes that are written to it, and drops the rest.
type headWriter struct{ text bytes.Buffer }

// Write implements io.Writer.
func (h *headWriter) Write(p []byte) (int, error) {
	h.text.Write(p[:min(len(p), maxOutput-h.text.Len())])
	return len(p), nil
}
