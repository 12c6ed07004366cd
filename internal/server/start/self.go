package start

import (
	"net/url"

	"github.com/dolmen-io/dolmen/internal/config"
)

// Self is how a member presents itself to its cluster and its clients. It differs from the settings
// where these leave a choice, which --join or an earlier start has made.
type Self struct {
	Name                 string
	PeerURLs, ClientURLs []url.URL

	// ClusterState is config.ClusterExisting if the member has joined a running cluster.
	ClusterState string
}

// selfOf returns the member that the settings alone describe.
func selfOf(cfg *config.Config) Self {
	return Self{cfg.Name, cfg.AdvertisePeerURLs, cfg.AdvertiseClientURLs, cfg.InitialClusterState}
}

// In returns a copy of cfg that describes s.
func (s Self) In(cfg *config.Config) *config.Config {
	found := *cfg
	found.Name, found.InitialClusterState = s.Name, s.ClusterState
	found.AdvertisePeerURLs, found.AdvertiseClientURLs = s.PeerURLs, s.ClientURLs
	return &found
}

// atPlace returns a starter with the name and the URLs that --join has stored for this machine. It
// replaces 0.0.0.0 and [::] in the advertised URLs by a host of this machine.
func (s Starter) atPlace() (Starter, error) {
	if len(s.Config.Join) == 0 {
		return s, nil
	}
	c, err := ReadCandidate(s.Disk.FileSystem(), s.memberDir())
	if err != nil {
		return s, err
	}

	self, host := selfOf(s.Config), s.localHost()
	if hasCluster := c.Place.URL != ""; hasCluster {
		own, err := url.Parse(c.Place.URL)
		if err != nil {
			return s, err
		}
		self.PeerURLs, host = []url.URL{*own}, own.Hostname()

		// c.Name is the --name at the time of the search. c.Place.Name differs from it if another
		// machine had the same name. If the operator has changed --name since, the new flag
		// applies.
		if self.Name == c.Name {
			self.Name = c.Place.Name
		}
		if !c.Committed { // c is no founder, so it has joined
			self.ClusterState = config.ClusterExisting
		}
	}

	self.PeerURLs, self.ClientURLs = replaceAnyHost(self.PeerURLs, host), replaceAnyHost(self.ClientURLs, host)
	s.Config = self.In(s.Config)
	return s, nil
}
