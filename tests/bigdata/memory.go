package bigdata

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"strconv"
	"sync"
	"time"
)

// memoryWatch watches the anonymous memory of a process.
type memoryWatch struct {
	limit int64
	stop  context.CancelFunc
	done  sync.WaitGroup

	mu struct {
		sync.Mutex
		most int64
		err  error
	}
}

// watchMemory reads the memory of a process every second until finish is called. On systems without
// this information it reads nothing.
func watchMemory(pid int, limit int64) *memoryWatch {
	m := &memoryWatch{limit: limit}
	var ctx context.Context
	ctx, m.stop = context.WithCancel(context.Background())
	m.done.Go(func() {
		tick := time.NewTicker(time.Second)
		defer tick.Stop()
		for {
			m.sample(pid)
			select {
			case <-ctx.Done():
				return
			case <-tick.C:
			}
		}
	})
	return m
}

func (m *memoryWatch) sample(pid int) {
	bytes, err := anonymousMemory(pid)
	m.mu.Lock()
	defer m.mu.Unlock()
	if err != nil {
		return // the process has ended, or the system has no such file
	}
	m.mu.most = max(m.mu.most, bytes)
	if bytes > m.limit && m.mu.err == nil {
		m.mu.err = fmt.Errorf("the process has %d MiB of anonymous memory, above its limit of %d MiB",
			bytes>>20, m.limit>>20)
	}
}

// finish stops the watch. It returns the highest value in bytes, and an error if that was above the
// limit.
func (m *memoryWatch) finish() (most int64, err error) {
	m.stop()
	m.done.Wait()
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.mu.most, m.mu.err
}

var rssAnon = regexp.MustCompile(`(?m)^RssAnon:\s+(\d+) kB$`)

// anonymousMemory returns the anonymous memory of a process, in bytes: the part that is not backed
// by files.
func anonymousMemory(pid int) (int64, error) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return 0, err
	}
	found := rssAnon.FindSubmatch(status)
	if found == nil {
		return 0, fmt.Errorf("no RssAnon of process %d", pid)
	}
	kb, err := strconv.ParseInt(string(found[1]), 10, 64)
	return kb << 10, err
}
