package servertest

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// Linux takes the ports of outgoing connections from 32768 on. A connection could take such a port
// before the server listens, or while it is down.
const (
	firstPort = 10_240
	blockSize = 32
	blocks    = (32_768 - firstPort) / blockSize
)

// e2eBlock is the first port of the block that etcd's own tests use (tests/e2e). They cannot be
// given other ports.
const e2eBlock = 20_000

// portPool gives out ports that no other pool gives out, also in other test processes. So a member
// that is down keeps its port.
//
// A pool takes its ports from blocks. It owns a block as long as it listens on the block's first
// port, which it does until the process ends.
type portPool struct {
	mu     sync.Mutex
	owned  []net.Listener
	unused []int // the ports of the last block that were not tried yet
}

var processPorts portPool

// Address returns a loopback address whose port is free. No other test gets it while this process
// runs.
func Address(t testing.TB) string {
	t.Helper()
	address, err := TakeAddress()
	require.NoError(t, err)
	return address
}

// TakeAddress is Address outside a test.
func TakeAddress() (string, error) { return processPorts.take() }

// take returns the address of the next port that no program uses.
func (p *portPool) take() (string, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for {
		if len(p.unused) == 0 {
			if err := p.claimBlockLocked(); err != nil {
				return "", err
			}
		}

		port := p.unused[0]
		p.unused = p.unused[1:]
		err := checkPort(port)
		if errors.Is(err, syscall.EADDRINUSE) {
			continue
		}
		if err != nil {
			return "", err
		}
		return loopbackAddress(port), nil
	}
}

// claimBlockLocked makes the pool the owner of one more block.
func (p *portPool) claimBlockLocked() error {
	for _, block := range rand.Perm(blocks) {
		first := firstPort + block*blockSize
		if first == e2eBlock {
			continue
		}

		l, err := listen(first)
		if errors.Is(err, syscall.EADDRINUSE) {
			continue
		}
		if err != nil {
			return err
		}

		p.owned = append(p.owned, l)
		for port := first + 1; port < first+blockSize; port++ {
			p.unused = append(p.unused, port)
		}
		return nil
	}
	return errors.New("other tests own all blocks of ports")
}

// checkPort returns the error that a listener would get for a port.
//
// No child process may start meanwhile, because its copy of the socket would keep the port in use.
// checkPort avoids package net, which takes ForkLock itself on some systems.
func checkPort(port int) error {
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()

	fd, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0)
	if err != nil {
		return err
	}
	return errors.Join(
		syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1),
		syscall.Bind(fd, &syscall.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}, Port: port}),
		syscall.Close(fd),
	)
}

func listen(port int) (net.Listener, error) { return net.Listen("tcp", loopbackAddress(port)) }

func loopbackAddress(port int) string { return fmt.Sprintf("127.0.0.1:%d", port) }
