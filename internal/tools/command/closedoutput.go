package command

import (
	"os"
	"os/signal"
	"syscall"
)

// SurviveClosedOutput makes a write to a pipe without a reader fail, instead of ending the process.
// Commands that serve clients call it, because they must outlive the reader of their log.
func SurviveClosedOutput() {
	// signal.Ignore would also apply to the programs that this process starts.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
}
