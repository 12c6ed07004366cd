package socket

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"io"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// connectSecurely returns both ends of a TLS connection after their handshake.
func connectSecurely(t *testing.T) (client, server *tls.Conn) {
	public, key, err := ed25519.GenerateKey(nil)
	require.NoError(t, err)
	template := &x509.Certificate{DNSNames: []string{"member"}, NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, key)
	require.NoError(t, err)
	cert, err := x509.ParseCertificate(der)
	require.NoError(t, err)
	roots := x509.NewCertPool()
	roots.AddCert(cert)

	a, b := connect(t)
	client = tls.Client(a, &tls.Config{RootCAs: roots, ServerName: "member"})
	server = tls.Server(b, &tls.Config{
		Certificates:                []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}},
		DynamicRecordSizingDisabled: true,
	})
	go func() { assert.NoError(t, client.Handshake()) }()
	require.NoError(t, server.Handshake())
	return client, server
}

// TestJoinRecords: all data of a write arrives without a further write, in few transfers.
func TestJoinRecords(t *testing.T) {
	t.Parallel()
	client, server := connectSecurely(t)
	raw, transfers := Find(server), 0
	require.Same(t, raw, JoinRecords(raw))
	raw.writer.try = func(fd uintptr) bool {
		ended := raw.writer.tryWrite(fd)
		if ended {
			transfers++
		}
		return ended
	}

	data := largeData()
	for size, want := range map[int]int{1: 1, recordBytes + 1: 1, joinedBytes: 1, joinedBytes + 1: 2, 8 << 20: 128} {
		received := make(chan []byte)
		go func() {
			got, _ := io.ReadAll(io.LimitReader(client, int64(size)))
			received <- got
		}()

		transfers = 0
		n, err := JoinRecords(server).Write(data[:size])
		require.NoError(t, err)
		require.Equal(t, size, n)
		require.True(t, bytes.Equal(data[:size], <-received))
		require.Equal(t, want, transfers, "%d bytes", size)
	}
}

func TestCloseEndsJoinedWrite(t *testing.T) {
	t.Parallel()
	_, server := connectSecurely(t)
	ended := make(chan error)
	go func() {
		_, err := JoinRecords(server).Write(largeData())
		ended <- err
	}()

	require.Eventually(t, Find(server).IsFull, time.Minute, time.Millisecond)
	_ = server.Close()
	require.Error(t, <-ended)
}
