package config

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/config/limit"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

func TestClientLimitsByUser(t *testing.T) {
	t.Parallel()
	cfg, _, err := Parse([]string{"--max-client-requests=2000, shop=50,k8s=unlimited,a=b=7,10.0.0.1=1"}, nil,
		engines.DescribeAll())
	require.NoError(t, err)

	for client, want := range map[string]int{
		limit.UserClient("shop"): 50, limit.UserClient("k8s"): 0, limit.UserClient("a=b"): 7,
		limit.UserClient("other"): 2000, "10.0.0.1": 2000,
	} {
		require.Equal(t, want, cfg.ClientLimits[limit.Requests].For(client), client)
	}

	for flag, want := range map[string]string{
		"--max-client-requests=2,000":          "two numbers",
		"--max-client-requests=shop=0":         "at least 1",
		"--max-client-requests=shop=1,shop=2":  "twice",
		"--max-client-requests==5":             "user is missing",
		"--max-client-requests=shop=":          errNumber.Error(),
		"--max-client-watches=-1":              "negative",
		"--max-client-connections=100,shop=10": "not counted by user",
		"--max-leases=shop=10":                 "not counted by user",
	} {
		_, _, err := Parse([]string{flag}, nil, engines.DescribeAll())
		require.ErrorContains(t, err, want, flag)
	}
}

func TestReloadOfLimitsByUser(t *testing.T) {
	t.Parallel()
	read := func(value string) *Config {
		cfg, _, err := FromFile(File{"a.yaml", "max-client-leases: " + value}, engines.DescribeAll())
		require.NoError(t, err)
		return cfg
	}

	for to, permitsMore := range map[string]bool{
		"100,shop=4": false, "100,k8s=9,shop=5": false, "50,shop=5": false,
		"100": true, "100,shop=6": true, "0,shop=5": true, "100,k8s=unlimited,shop=5": true,
	} {
		_, changed, _, err := read("shop=5,100").MergeFile(read(to))
		require.NoError(t, err)
		want := Change{Key: "max-client-leases", From: "100,shop=5", To: to, ReducesProtection: permitsMore}
		require.Equal(t, []Change{want}, changed)
	}
}
