package harness

import (
	"bytes"
	"strings"
	"sync"
)

const (
	readyLine = "ready to serve client requests"
	raceLine  = "WARNING: DATA RACE"
	bindLine  = "address already in use"

	// maxLog bounds the output that is kept of one server, in bytes.
	maxLog = 8 << 20
)

// output collects the output of one run of a server. It closes ready when the server logs that it
// serves clients. One goroutine of package exec writes to it.
type output struct {
	ready  chan struct{}
	line   chan struct{} // closed after lineAt lines
	lineAt int

	mu struct {
		sync.Mutex
		text    bytes.Buffer
		partial []byte // an unfinished last line
		isReady bool
		lines   int
	}
}

// newOutput returns an output that also closes line after lineAt lines.
func newOutput(lineAt int) *output {
	return &output{ready: make(chan struct{}), line: make(chan struct{}), lineAt: lineAt}
}

func (o *output) Write(p []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.mu.text.Len() < maxLog {
		o.mu.text.Write(p)
	}
	o.mu.partial = append(o.mu.partial, p...)
	for {
		end := bytes.IndexByte(o.mu.partial, '\n')
		if end < 0 {
			break
		}
		if !o.mu.isReady && bytes.Contains(o.mu.partial[:end], []byte(readyLine)) {
			o.mu.isReady = true
			close(o.ready)
		}
		if o.mu.lines++; o.mu.lines == o.lineAt {
			close(o.line)
		}
		o.mu.partial = o.mu.partial[end+1:]
	}
	return len(p), nil
}

func (o *output) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.mu.text.String()
}

func (o *output) contains(s string) bool { return strings.Contains(o.String(), s) }
