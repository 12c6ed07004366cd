package site

import (
	"bytes"
	"context"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

const (
	// maxPackets is the number of packets that can be in flight in each direction.
	maxPackets = 8192
	// maxQueueTime is how long a packet may wait for a throttled link. Later packets are dropped.
	maxQueueTime = 300 * time.Millisecond
)

// Link is a long line between two networks. The test process carries its IP packets, because not
// every kernel has netem. Any goroutine may use it.
type Link struct {
	delay time.Duration // in each direction
	extra atomic.Int64  // further nanoseconds of delay
	isCut atomic.Bool
	rate  atomic.Int64 // in bytes per second; 0 is unlimited
}

// packet is an IP packet in flight.
type packet struct {
	data    []byte
	arrival time.Time
}

// NewLink connects two networks until the test ends. The caller must bring the device up in both,
// and add the routes.
func NewLink(tb testing.TB, device string, a, b Network, roundTrip time.Duration) *Link {
	tb.Helper()
	l := &Link{delay: roundTrip / 2}
	var running sync.WaitGroup
	tb.Cleanup(running.Wait)

	ends := []*os.File{a.createDevice(tb, device), b.createDevice(tb, device)}
	for i, from := range ends {
		inFlight := make(chan packet, maxPackets)
		running.Go(func() { l.accept(from, inFlight) })
		running.Go(func() { l.deliver(inFlight, ends[1-i]) })
	}
	return l
}

// Cut drops all packets until Heal, also those in flight. The senders get no error.
func (l *Link) Cut() { l.isCut.Store(true) }

// Throttle limits each direction until Heal.
func (l *Link) Throttle(bytesPerSecond int64) { l.rate.Store(bytesPerSecond) }

// Lengthen adds to the round trip until Heal.
func (l *Link) Lengthen(by time.Duration) { l.extra.Store(int64(by / 2)) }

// Heal ends Cut, Throttle and Lengthen.
func (l *Link) Heal() {
	l.extra.Store(0)
	l.rate.Store(0)
	l.isCut.Store(false)
}

// accept schedules the packets of a device until it is closed.
func (l *Link) accept(from *os.File, inFlight chan<- packet) {
	defer close(inFlight)
	buffer := make([]byte, 1<<16)
	var busyUntil time.Time
	for {
		n, err := from.Read(buffer)
		if err != nil {
			return
		}
		wait := max(time.Until(busyUntil), 0)
		if l.isCut.Load() || wait > maxQueueTime {
			continue
		}

		if rate := l.rate.Load(); rate > 0 {
			wait += time.Duration(n) * time.Second / time.Duration(rate)
		}
		busyUntil = time.Now().Add(wait)
		inFlight <- packet{bytes.Clone(buffer[:n]), busyUntil.Add(l.delay + time.Duration(l.extra.Load()))}
	}
}

func (l *Link) deliver(inFlight <-chan packet, to *os.File) {
	for p := range inFlight {
		// Go's timers can be a millisecond late, so the kernel does the end of the wait.
		deadline.Sleep(context.Background(), time.Until(p.arrival)-2*time.Millisecond)
		for rest := time.Until(p.arrival); rest > 0; rest = time.Until(p.arrival) {
			_ = unix.Nanosleep(new(unix.NsecToTimespec(int64(rest))), nil) // a signal may end it early
		}
		if !l.isCut.Load() {
			_, _ = to.Write(p.data) // a device that is down or closed loses the packet
		}
	}
}

// createDevice creates a TUN device, which lasts until the test ends.
func (n Network) createDevice(tb testing.TB, name string) *os.File {
	tb.Helper()
	request, err := unix.NewIfreq(name)
	require.NoError(tb, err)
	request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI)

	// The device belongs to the network in which the file was opened.
	var fd int
	require.NoError(tb, n.enter(func() error {
		fd, err = unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
		return err
	}))
	err = unix.IoctlIfreq(fd, unix.TUNSETIFF, request)
	device := os.NewFile(uintptr(fd), name) // Go can poll the file only after the ioctl
	tb.Cleanup(func() { device.Close() })
	require.NoError(tb, err)
	return device
}
