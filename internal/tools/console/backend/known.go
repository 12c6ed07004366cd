package backend

import (
	"sync"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

// knownMembers has the client URLs in the last member list that the console has seen. With them, it
// finds the other members after those at its endpoints have died. It is safe for concurrent use.
type knownMembers struct {
	mu   sync.Mutex
	urls []string
}

func (k *knownMembers) list() []string {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.urls
}

// remember records the result of a survey, unless no member has told its list.
func (k *knownMembers) remember(c *diagnosis.Cluster) {
	var urls []string
	for _, m := range c.Members {
		urls = append(urls, m.Listed.GetClientURLs()...)
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if urls != nil {
		k.urls = urls
	}
}
