package remote

import (
	"context"
	"errors"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// fetchVersion asks the member at a client URL for its version. For a member of etcd, the error is
// ErrNoPage.
func (c *Client) fetchVersion(ctx context.Context, url string) (v protocol.DolmenVersion, err error) {
	err = c.getShortJSON(ctx, url, protocol.DolmenVersionPath, &v)
	return v, err
}

// FetchJoinProgress asks a member that does not serve clients yet how much data it has. It fails if
// the member runs etcd, or if its peer port refuses a client's certificate.
func (c *Client) FetchJoinProgress(ctx context.Context, peerURL string) (p protocol.JoinProgress, err error) {
	err = c.getShortJSON(ctx, peerURL, protocol.JoinProgressPath, &p)
	return p, err
}

// maxShortPage limits the size of pages that are a few words long.
const maxShortPage = 4 << 10

// getShortJSON is GetJSON for such a page.
func (c *Client) getShortJSON(ctx context.Context, member, path string, answer any) error {
	url := strings.TrimSuffix(member, "/") + path
	resp, err := c.send(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	resp.Body = struct {
		io.Reader
		io.Closer
	}{io.LimitReader(resp.Body, maxShortPage), resp.Body}
	return decodeResponse(url, resp, answer)
}

// slowestTimeout is how long FetchTop waits for other members after the first page has arrived.
const slowestTimeout = 2 * time.Second

// FetchTop asks all members for their pages in parallel, and merges them into one. After the first
// page has arrived, it waits at most slowestTimeout for the others. The result's NotShown has the
// URLs of the members that have failed or were too slow. FetchTop fails only if it gets no page.
func (c *Client) FetchTop(ctx context.Context) (*telemetry.TopPage, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	pages, errs := make([]*telemetry.TopPage, len(c.URLs)), make([]error, len(c.URLs))
	var running sync.WaitGroup
	for i, url := range c.URLs {
		running.Go(func() {
			page := &telemetry.TopPage{}
			if errs[i] = c.GetJSON(ctx, url+protocol.TopPath, page); errs[i] == nil {
				pages[i] = page
				time.AfterFunc(slowestTimeout, cancel) // ends the requests that are still running then
			}
		})
	}
	running.Wait()

	var notShown []string
	for i, err := range errs {
		if err != nil {
			notShown = append(notShown, c.URLs[i])
		}
	}
	pages = slices.DeleteFunc(pages, func(p *telemetry.TopPage) bool { return p == nil })
	if len(pages) == 0 {
		return nil, errors.Join(errs...)
	}
	page := telemetry.Merge(pages)
	page.NotShown = notShown
	return page, nil
}

// FetchPrefixes returns the page of the first member that has one. All members have the same keys,
// so their pages are not added.
func (c *Client) FetchPrefixes(ctx context.Context) (*protocol.PrefixPage, error) {
	page := &protocol.PrefixPage{}
	err := c.RequestJSON(ctx, http.MethodGet, protocol.PrefixesPath, nil, page)
	return page, err
}
