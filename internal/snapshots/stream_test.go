package snapshots

import (
	"bytes"
	"io"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// link takes bytes at a rate, on a clock of its own.
type link struct {
	bytes.Buffer
	rate int
	now  time.Time
}

func (l *link) Write(p []byte) (int, error) {
	l.now = l.now.Add(time.Duration(len(p)) * time.Second / time.Duration(l.rate))
	return l.Buffer.Write(p)
}

// sendOver returns the stream of some data over a link with a rate.
func sendOver(t testing.TB, rate int, data []byte) []byte {
	l := &link{rate: rate}
	w := &streamWriter{ctx: t.Context(), to: l, now: func() time.Time { return l.now }, onSent: func() {}}
	_, err := w.Write(data)
	require.NoError(t, err)
	require.NoError(t, w.Close())
	return l.Bytes()
}

func TestOnlyASlowLinkCompresses(t *testing.T) {
	data := bytes.Repeat([]byte("a pod "), 5<<20)
	for name, test := range map[string]struct{ rate, atLeast, atMost int }{
		"fast": {50 << 20, len(data), len(data) + 1000},
		"slow": {10 << 20, 2 << 20, 3 << 20},
	} {
		t.Run(name, func(t *testing.T) {
			stream := sendOver(t, test.rate, data)
			require.GreaterOrEqual(t, len(stream), test.atLeast)
			require.LessOrEqual(t, len(stream), test.atMost)

			got, err := io.ReadAll(&streamReader{from: bytes.NewReader(stream)})
			require.NoError(t, err)
			require.True(t, bytes.Equal(data, got))
		})
	}
}

// FuzzStream: a reader ends on any input, without a panic.
func FuzzStream(f *testing.F) {
	f.Add(sendOver(f, 1<<30, []byte("plain")))
	f.Add(append(sendOver(f, 1<<30, []byte("plain")), 0, 0, 0, 0, 0x28, 0xb5, 0x2f, 0xfd))
	f.Fuzz(func(t *testing.T, stream []byte) {
		n, _ := io.CopyN(io.Discard, &streamReader{from: bytes.NewReader(stream)}, 1<<20)
		if !bytes.Contains(stream, make([]byte, frameHeaderBytes)) {
			require.LessOrEqual(t, n, int64(len(stream)), "nothing is compressed")
		}
	})
}
