package daemon

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// isInForeground reports whether a file is a terminal from which this process may read. A job in
// the background would be stopped by the attempt.
func isInForeground(f *os.File) bool {
	group, err := unix.IoctlGetInt(int(f.Fd()), unix.TIOCGPGRP)
	return err == nil && group == syscall.Getpgrp()
}

// copyQuestion asks a person whether a standby that is more open than its source may copy it.
type copyQuestion struct {
	in  io.Reader
	out io.Writer

	once               sync.Once
	accepted, declined chan struct{} // the answer closes one of them
}

func newCopyQuestion(in io.Reader, out io.Writer) *copyQuestion {
	return &copyQuestion{in: in, out: out, accepted: make(chan struct{}), declined: make(chan struct{})}
}

// confirm is config.Standby.ConfirmOpen. It asks only once. After a no, the program stops the
// member, which ends ctx.
func (q *copyQuestion) confirm(ctx context.Context, opening string) error {
	q.once.Do(func() {
		fmt.Fprintf(q.out,
			"\nThis standby is more open than its source: %s.\n%s.\nCopy the source's data anyway? [y/N] ",
			opening, protocol.CloseStandbyAdvice)
		go q.readAnswer() // it is abandoned if the process ends first
	})

	select {
	case <-q.accepted:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (q *copyQuestion) readAnswer() {
	answer, _ := bufio.NewReader(q.in).ReadString('\n') // no answer is a no
	if word := strings.ToLower(strings.TrimSpace(answer)); word == "y" || word == "yes" {
		close(q.accepted)
	} else {
		close(q.declined)
	}
}
