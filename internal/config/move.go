package config

import (
	"fmt"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/types"
)

// ReadNewPeerURLs returns the URLs of --new-peer-urls by the name or ID of their member. The result
// is empty without the flag.
func (c *Config) ReadNewPeerURLs() (types.URLsMap, error) {
	urls, seen := types.URLsMap{}, map[string]bool{}
	for entry := range strings.SplitSeq(trimQuotes(c.NewPeerURLs), ",") {
		if entry = trimQuotes(entry); entry == "" {
			continue
		}
		member, address, _ := strings.Cut(entry, "=")
		member = trimQuotes(member)
		u, err := parseAddress(trimQuotes(address), peerPort)
		if err != nil || member == "" || strings.ContainsAny(u.Host, "=; \t\r\n") {
			return nil, fmt.Errorf("--new-peer-urls: %q is not one member with its address; write the list as "+
				"a=10.1.0.1,b=https://10.1.0.2:2380", entry)
		}
		if seen[u.Host] {
			return nil, fmt.Errorf("--new-peer-urls has %s twice", u.Host)
		}
		seen[u.Host] = true

		if u.Scheme == "" {
			u.Scheme = schemeOf(c.ListenPeerURLs, c.PeerTLS.urlScheme())
		}
		urls[member] = append(urls[member], u)
	}
	return urls, nil
}

func (c *Config) checkNewPeerURLs() error {
	_, err := c.ReadNewPeerURLs()
	return err
}
