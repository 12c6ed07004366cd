//go:build !linux

package load

import (
	"context"
	"errors"
	"iter"
	"net"
	"time"

	"github.com/dolmen-io/dolmen/bench/measure"
)

var errOnlyLinux = errors.New("requests of independent clients need Linux")

// poller is only for Linux.
type poller struct{}

func newPoller() (*poller, error)                              { return nil, errOnlyLinux }
func (*poller) add(*socket, *conn) error                       { return errOnlyLinux }
func (*poller) awaitIdle(context.Context, time.Duration) error { return errOnlyLinux }
func (*poller) close() error                                   { return nil }
func (*poller) receive(time.Duration) error                    { return errOnlyLinux }
func (*poller) run(context.Context, iter.Seq[dueRequest], *measure.Histogram) error {
	return errOnlyLinux
}

type socket struct{ net.Conn }

func newSocket(net.Conn) (*socket, error) { return nil, errOnlyLinux }
