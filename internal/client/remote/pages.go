package remote

import (
	"context"
	"errors"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/chans"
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

// FetchTop merges the pages of all members into one. It asks the endpoints, and then the other
// members that their pages list. The result's NotShown has the URLs that have failed or were too
// slow. FetchTop fails only if no endpoint sends a page.
func (c *Client) FetchTop(ctx context.Context) (*telemetry.TopPage, error) {
	pages, errs := c.fetchTopPages(ctx, c.URLs)
	if !slices.Contains(errs, nil) {
		return nil, errors.Join(errs...)
	}

	ids, urls := c.findUnasked(pages)
	ctx, cancel := context.WithTimeout(ctx, slowestTimeout)
	defer cancel()
	others, _ := c.fetchTopPages(ctx, urls) // NotShown reports the failures
	for i, p := range others {
		// A URL such as localhost:2379 may lead to another member here, or to another cluster.
		if p != nil && p.MemberID != ids[i] {
			others[i] = nil
		}
	}

	pages = append(pages, others...)
	var notShown []string
	for i, url := range slices.Concat(c.URLs, urls) {
		if pages[i] == nil {
			notShown = append(notShown, url)
		}
	}
	page := telemetry.Merge(slices.DeleteFunc(pages, func(p *telemetry.TopPage) bool { return p == nil }))
	page.NotShown, page.ClientURLs = notShown, nil
	return page, nil
}

// fetchTopPages asks members in parallel, and returns a page or an error for each. After the first
// page has arrived, it waits at most slowestTimeout for the others.
func (c *Client) fetchTopPages(ctx context.Context, urls []string) ([]*telemetry.TopPage, []error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	pages, errs := make([]*telemetry.TopPage, len(urls)), make([]error, len(urls))
	chans.Each(urls, func(i int, url string) {
		page := &telemetry.TopPage{}
		if errs[i] = c.GetJSON(ctx, url+protocol.TopPath, page); errs[i] == nil {
			pages[i] = page
			time.AfterFunc(slowestTimeout, cancel) // ends the requests that are still running then
		}
	})
	return pages, errs
}

// findUnasked returns the members that the pages of the endpoints list, and that are no endpoints
// themselves, each with one URL. A page is nil if its endpoint has failed.
func (c *Client) findUnasked(pages []*telemetry.TopPage) (ids, urls []string) {
	listed, answered := map[string][]string{}, map[string]bool{}
	for _, p := range pages {
		if p != nil {
			maps.Copy(listed, p.ClientURLs)
			answered[p.MemberID] = true
		}
	}

	hasFailed := func(url string) bool { i := slices.Index(c.URLs, url); return i >= 0 && pages[i] == nil }
	for _, id := range slices.Sorted(maps.Keys(listed)) {
		// A member that has never started has no URLs.
		if own := listed[id]; len(own) > 0 && !answered[id] && !slices.ContainsFunc(own, hasFailed) {
			ids, urls = append(ids, id), append(urls, c.Access.ChooseURL(own))
		}
	}
	return ids, urls
}

// FetchPrefixes returns the page of the first member that has one. All members have the same keys,
// so their pages are not added. A user that is no administrator gets the prefixes that it may read,
// without the rules.
func (c *Client) FetchPrefixes(ctx context.Context) (*protocol.PrefixPage, error) {
	page := &protocol.PrefixPage{}
	err := ErrNoAdministrator
	if !c.seesOwnPrefixes {
		err = c.RequestJSON(ctx, http.MethodGet, protocol.PrefixesPath, nil, page)
	}
	if !errors.Is(err, ErrNoAdministrator) {
		return page, err
	}

	var status protocol.StatusPage
	if err := c.RequestJSON(ctx, http.MethodGet, protocol.StatusPath, nil, &status); err != nil {
		return nil, err
	}
	c.seesOwnPrefixes = status.OwnPrefixes != nil
	if !c.seesOwnPrefixes { // the caller is no user
		return nil, err
	}
	page = status.OwnPrefixes
	page.Prefixes = append([]protocol.PrefixUsage{}, page.Prefixes...) // in JSON, an empty list instead of null
	return page, nil
}
