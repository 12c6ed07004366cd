package backend

import (
	"cmp"
	"maps"
	"slices"
	"sync"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

// knownMembers has the client URLs in the last member list that the console has seen. With them, it
// finds the other members after those at its endpoints have died. It is safe for concurrent use.
type knownMembers struct {
	mu   sync.Mutex
	urls []string

	// fallbacks has the URL at which each member has last served a read under its own ID. Only
	// these get requests for keys, because a URL such as localhost:2379 may lead to another cluster
	// here.
	fallbacks map[string]string // by ID
}

func (k *knownMembers) list() []string {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.urls
}

func (k *knownMembers) listFallbacks() []string {
	k.mu.Lock()
	defer k.mu.Unlock()
	return slices.Sorted(maps.Values(k.fallbacks))
}

// remember records the result of a survey, unless no member has told its list.
func (k *knownMembers) remember(c *diagnosis.Cluster) {
	k.mu.Lock()
	defer k.mu.Unlock()

	var urls []string
	fallbacks := map[string]string{}
	for _, m := range c.Members {
		urls = append(urls, m.Listed.GetClientURLs()...)
		if url := cmp.Or(m.OwnAddress, k.fallbacks[m.ID]); slices.Contains(m.Listed.GetClientURLs(), url) {
			fallbacks[m.ID] = url
		}
	}
	if urls != nil {
		k.urls, k.fallbacks = urls, fallbacks
	}
}
