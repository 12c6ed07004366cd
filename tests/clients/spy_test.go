//go:build clients

package clients

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
)

// spy passes connections without TLS on to a server, and counts the frames of both sides by their
// kinds.
type spy struct {
	ln      net.Listener
	to      string
	passing sync.WaitGroup

	mu    sync.Mutex
	ended bool
	conns []net.Conn
	// client and server are what each side has sent, as "DATA" or "RST_STREAM NO_ERROR".
	client, server map[string]int
}

// newSpy starts a spy, which ends with the test.
func newSpy(t *testing.T, to string) *spy {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	s := &spy{ln: ln, to: to, client: map[string]int{}, server: map[string]int{}}
	s.passing.Go(s.accept)
	t.Cleanup(s.close)
	return s
}

func (s *spy) address() string { return s.ln.Addr().String() }

func (s *spy) accept() {
	for {
		client, err := s.ln.Accept()
		if err != nil {
			return
		}
		server, err := net.Dial("tcp", s.to)
		if err != nil || !s.addConns(client, server) {
			_ = client.Close()
			continue
		}
		pass := func(from, to net.Conn, skip int, counts map[string]int) {
			// it ends with either side, and the client says whether that was right
			_ = s.forwardFrames(from, to, skip, counts)
			_, _ = from.Close(), to.Close()
		}
		s.passing.Go(func() { pass(client, server, len(http2.ClientPreface), s.client) })
		s.passing.Go(func() { pass(server, client, 0, s.server) })
	}
}

func (s *spy) addConns(conns ...net.Conn) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.conns = append(s.conns, conns...)
	return !s.ended
}

func (s *spy) close() {
	_ = s.ln.Close()
	s.mu.Lock()
	s.ended = true
	for _, c := range s.conns {
		_ = c.Close()
	}
	s.mu.Unlock()
	s.passing.Wait()
}

// forwardFrames copies the frames that follow the first bytes of one side.
func (s *spy) forwardFrames(from, to net.Conn, skip int, counts map[string]int) error {
	in, out := bufio.NewReaderSize(from, 64<<10), bufio.NewWriterSize(to, 64<<10)
	if _, err := io.CopyN(out, in, int64(skip)); err != nil {
		return err
	}
	for {
		if in.Buffered() == 0 {
			if err := out.Flush(); err != nil {
				return err
			}
		}
		head, err := in.Peek(9)
		if err != nil {
			return err
		}
		length := int64(head[0])<<16 | int64(head[1])<<8 | int64(head[2])
		kind := http2.FrameType(head[3])
		name := kind.String()
		switch frame, err := in.Peek(9 + int(min(length, 8))); {
		case err != nil:
			return err
		case kind == http2.FrameRSTStream:
			name += " " + http2.ErrCode(binary.BigEndian.Uint32(frame[9:])).String()
		case kind == http2.FrameGoAway:
			name += " " + http2.ErrCode(binary.BigEndian.Uint32(frame[13:])).String()
		case kind == http2.FrameData && length == 0:
			name += " without bytes"
		}
		s.mu.Lock()
		counts[name]++
		s.mu.Unlock()
		if _, err := io.CopyN(out, in, 9+length); err != nil {
			return err
		}
	}
}

// closeReasons returns the resets and the ends of connections that the server has sent, and says
// what both sides did.
func (s *spy) closeReasons(t *testing.T) (ends []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t.Logf("the client: %s\nthe server: %s", list(s.client), list(s.server))
	for _, name := range slices.Sorted(maps.Keys(s.server)) {
		if strings.HasPrefix(name, "RST_STREAM") || strings.HasPrefix(name, "GOAWAY") {
			ends = append(ends, fmt.Sprintf("%d %s", s.server[name], name))
		}
	}
	return ends
}

func list(counts map[string]int) string {
	var all []string
	for _, name := range slices.Sorted(maps.Keys(counts)) {
		all = append(all, fmt.Sprintf("%d %s", counts[name], name))
	}
	return strings.Join(all, ", ")
}
