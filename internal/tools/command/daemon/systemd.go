package daemon

import (
	"os"
	"strings"
	"sync"

	"github.com/coreos/go-systemd/v22/daemon"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// unitStatus shows in "systemctl status" what a starting member waits for.
type unitStatus struct {
	mu struct {
		sync.Mutex
		shown   string // empty if nothing is shown
		isReady bool
	}
}

// watch returns a logger whose lines with telemetry.WaitsFor set the status. Without systemd it
// returns lg.
func (s *unitStatus) watch(lg *zap.Logger) *zap.Logger {
	if os.Getenv("NOTIFY_SOCKET") == "" { // SdNotify reads the same variable
		return lg
	}
	return lg.WithOptions(telemetry.OnWait(func(what string) {
		s.mu.Lock()
		defer s.mu.Unlock()
		if !s.mu.isReady {
			// The text may quote another machine, and a further line would be a further command.
			s.showLocked("Waiting for " + strings.Join(strings.Fields(what), " "))
		}
	}))
}

// end removes the status for good, because the member is ready.
func (s *unitStatus) end() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.isReady = true
	s.showLocked("")
}

func (s *unitStatus) showLocked(text string) {
	if text != s.mu.shown {
		s.mu.shown = text
		_, _ = daemon.SdNotify(false, "STATUS="+text) // notifyReady logs if the socket does not work
	}
}
