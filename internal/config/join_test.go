package config

import (
	"fmt"
	"net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

func parseJoin(t *testing.T, args ...string) *Config {
	t.Helper()
	cfg, _, err := Parse(args, nil, engines.DescribeAll())
	require.NoError(t, err)
	cfg.Complete(func() (string, error) { return "192.0.2.7", nil })
	return cfg
}

// TestJoinAddresses: an address can be written in many ways, and the result does not depend on
// them.
func TestJoinAddresses(t *testing.T) {
	const want = "http://10.0.0.1:2380,http://10.0.0.2:2380,http://[fd00::1]:2380,http://node1:2380,http://node2:5380"
	for _, text := range []string{
		"10.0.0.1,10.0.0.2,fd00::1,node1,node2:5380",
		" node2:5380/, NODE1. ,[FD00:0:0::1]:2380,http://10.0.0.2/,HTTP://10.0.0.1:2380,10.0.0.1,",
	} {
		require.Equal(t, want, joinURLs(parseJoin(t, "--join="+text).Join))
	}
	require.Equal(t, "https://10.0.0.1:2380",
		joinURLs(parseJoin(t, "--join=10.0.0.1", "--peer-cert-file=a", "--peer-key-file=b").Join))
	for text, want := range map[string]string{
		"10.0.0.1 10.0.0.2": "put commas between them",
		"10.0.0.110.0.0.2":  "is no address",
		"a:b":               "is no address of a machine",
		"ftp://a":           "is no address",
		"a/b":               "is no address",
		"a:99999":           "is no address",
	} {
		_, _, err := Parse([]string{"--join", text}, nil, engines.DescribeAll())
		require.ErrorContains(t, err, want)
	}
}

func TestJoinConflicts(t *testing.T) {
	for args, want := range map[string]string{
		"--expect=3":                "--expect needs --join",
		"--join=10.0.0.1, 10.0.0.2": `"10.0.0.2" is not a valid flag; remove the space before it`,
		"--join=a,b:2379":           "--join has a port of --listen-client-urls",
		"--join=a --initial-cluster=default=http://a:1": "remove --initial-cluster and the --discovery flags, or remove --join",
		"--join=a --discovery-srv=d":                    "remove --initial-cluster and the --discovery flags, or remove --join",
		"--join=10.0.0.1,10.0.0.2 --expect=3":           "--expect=3 needs the addresses of as many machines, with this one, but --join has 2",
	} {
		_, _, err := Parse(strings.Fields(args), nil, engines.DescribeAll())
		require.ErrorContains(t, err, want)
	}
	parseJoin(t, "--join=members.example", "--expect=3") // the name can have three addresses
}

// TestJoinDefaults: a member with --join needs no other flag.
func TestJoinDefaults(t *testing.T) {
	one := func(urls []url.URL) string { return joinURLs(urls) }
	cfg := parseJoin(t, "--join=10.0.0.1,10.0.0.2,10.0.0.3", "--expect=3")
	require.NotEqual(t, "default", cfg.Name)
	require.Empty(t, cfg.InitialCluster)
	for _, urls := range [][]url.URL{cfg.ListenPeerURLs, cfg.AdvertisePeerURLs} {
		require.Equal(t, "http://0.0.0.0:2380", one(urls))
	}
	for _, urls := range [][]url.URL{cfg.ListenClientURLs, cfg.AdvertiseClientURLs} {
		require.Equal(t, "http://0.0.0.0:2379", one(urls))
	}

	cfg = parseJoin(t, "--join=127.0.0.1:2380", "--listen-peer-urls=http://127.0.0.1:12380",
		"--listen-client-urls=http://127.0.0.1:12379", "--name=b")
	require.Equal(t, "b", cfg.Name)
	require.Equal(t, "http://127.0.0.1:12380", one(cfg.AdvertisePeerURLs))
	require.Equal(t, "http://127.0.0.1:12379", one(cfg.AdvertiseClientURLs))
	require.Equal(t, "http://localhost:5380", one(parseJoin(t, "--join=127.0.0.1:5380").ListenPeerURLs))
}

// TestJoinWarnsOfUnusedCertificates: the warning is about the URLs on which the member will listen.
func TestJoinWarnsOfUnusedCertificates(t *testing.T) {
	const flags = "--join=10.0.0.1 --cert-file=a --key-file=b --peer-cert-file=c --peer-key-file=d"
	for args, want := range map[string]int{flags: 0, flags + " --listen-client-urls=http://10.0.0.1:2379": 1} {
		_, notices, err := Parse(strings.Fields(args), nil, engines.DescribeAll())
		require.NoError(t, err)
		require.Equal(t, want, strings.Count(fmt.Sprint(notices), "ignoring key and cert files"), args)
	}
}
