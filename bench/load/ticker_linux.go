package load

import (
	"fmt"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// ticker ticks at an interval. It uses a timer of the kernel, because Go's timers can be up to a
// millisecond late on an idle process, which is longer than many responses take.
type ticker struct{ file *os.File }

func newTicker(interval time.Duration) (*ticker, error) {
	fd, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("create a timer: %w", err)
	}
	every := unix.NsecToTimespec(interval.Nanoseconds())
	t := &ticker{os.NewFile(uintptr(fd), "timer")}
	if err := unix.TimerfdSettime(fd, 0, &unix.ItimerSpec{Interval: every, Value: every}, nil); err != nil {
		t.stop()
		return nil, fmt.Errorf("set a timer: %w", err)
	}
	return t, nil
}

// wait blocks until the next tick. It returns at once if a tick was missed.
func (t *ticker) wait() error {
	var missed [8]byte
	_, err := t.file.Read(missed[:])
	return err
}

func (t *ticker) stop() { _ = t.file.Close() } // closing a timer cannot lose data
