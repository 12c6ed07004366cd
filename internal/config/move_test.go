package config

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestReadNewPeerURLs(t *testing.T) {
	c := Default()
	c.NewPeerURLs = " b = https://B:1/ , a=10.0.0.1,\r"
	urls, err := c.ReadNewPeerURLs()
	require.NoError(t, err)
	require.Equal(t, "a=http://10.0.0.1:2380,b=https://b:1", urls.String())

	for _, c.NewPeerURLs = range []string{"10.0.0.1", "=x", "a=x b=y", "a=x,b=x:2380"} {
		require.ErrorContains(t, c.checkNewPeerURLs(), "--new-peer-urls", c.NewPeerURLs)
	}
}
