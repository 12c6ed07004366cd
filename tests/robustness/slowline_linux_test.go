package robustness

import (
	"context"
	"io"
	"net"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

// slowLine is the line of a read replica. All connections from and to the replica together carry
// 4 Mbit/s in each direction.
type slowLine struct {
	voters atomic.Pointer[pb.MemberListResponse] // nil until the replica starts

	// A chunk holds the lock of its direction for the time that the line needs for it.
	down, up sync.Mutex
}

// startProxy returns the address of a proxy before a member, which runs until the test ends.
func (l *slowLine) startProxy(t *testing.T, target string, isReplica bool) string {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	var running sync.WaitGroup
	t.Cleanup(func() { ln.Close(); running.Wait() })

	running.Go(func() {
		for caller, err := ln.Accept(); err == nil; caller, err = ln.Accept() {
			context.AfterFunc(t.Context(), func() { caller.Close() })
			running.Go(func() { l.forward(caller, target, isReplica) })
		}
	})
	return ln.Addr().String()
}

// forward carries one connection until it ends.
func (l *slowLine) forward(caller net.Conn, target string, isToReplica bool) {
	defer caller.Close()
	head, dialler, err := readHead(caller)
	if err != nil {
		return
	}
	member, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	member.Write(head) // after an error, the copies fail too

	var there, back *sync.Mutex
	switch {
	case isToReplica:
		there, back = &l.down, &l.up
	case l.isReplica(dialler):
		there, back = &l.up, &l.down
	}
	var returning sync.WaitGroup
	returning.Go(func() { carry(member, caller, back) })
	carry(caller, member, there)
	returning.Wait()
}

// isReplica reports whether a member ID from readHead is that of the replica.
func (l *slowLine) isReplica(id string) bool {
	voters := l.voters.Load()
	return voters != nil && id != "" && !slices.ContainsFunc(voters.Members, func(m *pb.Member) bool {
		return strconv.FormatUint(m.ID, 16) == id
	})
}

// carry copies one direction of a connection, and then closes both ends. With a nil direction it
// runs at full speed.
func carry(from, to net.Conn, direction *sync.Mutex) {
	const chunkBytes, bytesPerSecond = 10_000, 500_000
	defer from.Close()
	defer to.Close()
	if direction == nil {
		io.Copy(to, from)
		return
	}

	chunk := make([]byte, chunkBytes)
	for {
		n, err := from.Read(chunk)
		direction.Lock()
		deadline.Sleep(context.Background(), time.Second*time.Duration(n)/bytesPerSecond) // the speed of the line
		direction.Unlock()
		if _, writeErr := to.Write(chunk[:n]); err != nil || writeErr != nil {
			return
		}
	}
}
