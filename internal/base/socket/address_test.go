package socket

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestStripPort(t *testing.T) {
	for address, host := range map[string]string{
		"127.0.0.1:2379": "127.0.0.1", "[::1]:2379": "::1", "localhost": "localhost", "/run/dolmen": "/run/dolmen",
	} {
		require.Equal(t, host, StripPort(address))
	}
}
