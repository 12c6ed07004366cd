package command

import (
	"context"
	"errors"
	"os"
	"strings"
)

// Interruption is the error of a command that a signal has stopped. Its text says in whole
// sentences what has happened and what to do. Run prints it without "Error:".
type Interruption string

// Texts for several commands.
const (
	// interrupted is for commands that only read, or that make one change at most.
	interrupted Interruption = "Interrupted. Run the same command again."
	// InterruptedHalfway is for commands that find their next step from the present state.
	InterruptedHalfway Interruption = "Interrupted. Run the same command again to continue."
)

func (e Interruption) Error() string { return string(e) }

func (Interruption) Unwrap() error { return context.Canceled }

// RunInterruptible is [Process.RunOrExplain] for a command that leaves nothing half done.
func (p *Process) RunInterruptible(ctx context.Context, run func(context.Context) error) error {
	return p.RunOrExplain(ctx, interrupted, run)
}

// RunOrExplain calls run and waits until it returns. A signal cancels the context of run. If run
// fails because of that, text replaces its error, unless that is an [Interruption] already. Any
// error becomes an [ExitError].
func (p *Process) RunOrExplain(ctx context.Context, text Interruption, run func(context.Context) error) error {
	stoppedBy, err := p.RunUntilSignal(ctx, func(os.Signal) {}, run)
	if stoppedBy == 0 || err == nil || IsInterruption(err) {
		return Failure(err)
	}
	return NewExitError(StatusOf(err), replaceCancellation(err, text))
}

// IsInterruption reports whether err is or wraps an [Interruption].
func IsInterruption(err error) bool { return errors.As(err, new(Interruption)) }

// replaceCancellation replaces the lines of an error that report a canceled context by text. The
// other lines stay, because they may say that a cleanup has failed.
func replaceCancellation(err error, text Interruption) error {
	lines := strings.Split(err.Error(), "\n")
	kept := []string{string(text)}
	for _, line := range lines {
		// gRPC, S3 and child processes pass on only the text. Package net has its own.
		if !strings.Contains(line, context.Canceled.Error()) && !strings.Contains(line, "operation was canceled") {
			kept = append(kept, line)
		}
	}
	if len(kept) > len(lines) {
		return err // the command has failed for another reason
	}
	return Interruption(strings.Join(kept, "\n"))
}
