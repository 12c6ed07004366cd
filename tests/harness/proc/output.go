package proc

import (
	"io"
	"strings"
	"sync"
)

// maxOutput is the number of bytes after which an Output drops the rest. Only a process that logs
// in a loop reaches it.
const maxOutput = 64 << 20

// Output collects the output of processes. The zero value is empty. Any goroutine may use it.
type Output struct {
	mu    sync.Mutex
	text  strings.Builder
	grown chan struct{} // the next write closes it; nil if no reader has asked for it
}

func (o *Output) Write(p []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.text.Len() < maxOutput {
		o.text.Write(p)
	}
	if o.grown != nil {
		close(o.grown)
		o.grown = nil
	}
	return len(p), nil
}

func (o *Output) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.text.String()
}

// Tail returns the last n lines.
func (o *Output) Tail(n int) string {
	lines := strings.Split(strings.TrimRight(o.String(), "\n"), "\n")
	return strings.Join(lines[max(0, len(lines)-n):], "\n")
}

// watch returns the text, and a channel that is closed at the next write.
func (o *Output) watch() (text string, grown <-chan struct{}) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.grown == nil {
		o.grown = make(chan struct{})
	}
	return o.text.String(), o.grown
}

// follower is the reader of Process.Follow.
type follower struct {
	process *Process
	offset  int
}

func (f *follower) Read(p []byte) (int, error) {
	for {
		// In the other order, the last write could fall between the two calls.
		isComplete := f.process.HasEnded()
		text, grown := f.process.Output.watch()
		if f.offset < len(text) {
			n := copy(p, text[f.offset:])
			f.offset += n
			return n, nil
		}
		if isComplete {
			return 0, io.EOF
		}

		select {
		case <-grown:
		case <-f.process.ended:
		}
	}
}
