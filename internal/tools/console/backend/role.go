package backend

import (
	"context"
	"io"
	"net/http"
	"regexp"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

const (
	// roleLifetime lets the parts of a page share one request.
	roleLifetime = time.Second
	// roleTimeout is short, because a page can do without the role.
	roleTimeout = 2 * time.Second
	// maxCheckBytes limits the text of a health check.
	maxCheckBytes = 1 << 10
)

// roleInCheck finds the role in a failure of /readyz/primary, which needs no login.
var roleInCheck = regexp.MustCompile(`the role of this site is (\w+)`)

// knownRole is the last result of ReadRole.
type knownRole struct {
	mu   sync.Mutex
	role site.Role
	read time.Time
}

// ReadRole implements console.Cluster. It takes the first answer of any endpoint.
func (c *session) ReadRole(ctx context.Context) site.Role {
	c.role.mu.Lock()
	defer c.role.mu.Unlock()
	if time.Since(c.role.read) < roleLifetime {
		return c.role.role
	}

	members, err := remote.NewClient(c.route.Load().access)
	if err != nil {
		return ""
	}
	defer members.Close()
	var asking sync.WaitGroup
	var first sync.Once
	limited, cancel := context.WithTimeout(ctx, roleTimeout)
	defer cancel()

	c.role.role = ""
	for _, url := range members.URLs {
		asking.Go(func() {
			if role, err := askRole(limited, members.HTTP, url); err == nil {
				first.Do(func() { c.role.role = role })
				cancel()
			}
		})
	}
	asking.Wait()
	if ctx.Err() == nil {
		c.role.read = time.Now()
	}
	return c.role.role
}

func askRole(ctx context.Context, client *http.Client, url string) (site.Role, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url+"/readyz/primary", nil)
	if err != nil {
		return "", err
	}
	resp, err := client.Do(req)
	if err != nil {
		return "", err
	}
	defer func() { _ = resp.Body.Close() }() // it is only read

	text, err := io.ReadAll(io.LimitReader(resp.Body, maxCheckBytes))
	if found := roleInCheck.FindSubmatch(text); found != nil {
		return site.Role(found[1]), nil
	}
	return "", err
}
