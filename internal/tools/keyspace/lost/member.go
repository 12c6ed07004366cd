package lost

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// Member is a connection to one member of the old site. The caller must close it.
type Member struct {
	*revert.Client
	Endpoint string
	// MayLag is true if the member cannot confirm that it has all writes of its site.
	MayLag bool

	keys     revert.Keys
	cluster  uint64
	revision int64
	site     protocol.SitePage // zero for etcd, and for a cluster that knows no other site
	pageErr  error
}

// Connect connects to the endpoint with the highest revision, to read the keys k. Serializable
// reads must stay with one member, because the others may lag.
func Connect(ctx context.Context, a *remote.Access, k revert.Keys) (*Member, error) {
	members, errs := make([]*Member, len(a.Endpoints)), make([]error, len(a.Endpoints))
	chans.Each(a.Endpoints, func(i int, endpoint string) {
		one := *a
		one.Endpoints = []string{endpoint}
		if members[i], errs[i] = connectMember(ctx, &one, k); errs[i] != nil {
			errs[i] = one.ExplainFailure(ctx, errs[i])
		}
	})

	members = slices.DeleteFunc(members, func(m *Member) bool { return m == nil })
	if len(members) == 0 {
		return nil, cmp.Or(errors.Join(errs...), errors.New("--endpoints is empty"))
	}

	newest := slices.MaxFunc(members, func(a, b *Member) int { return cmp.Compare(a.revision, b.revision) })
	isMixed := false
	for _, m := range members {
		// Two sites can have the same cluster ID, but have not got their roles at the same time.
		areCurrent := !m.MayLag && !newest.MayLag && m.pageErr == nil && newest.pageErr == nil
		isMixed = isMixed || m.cluster != newest.cluster || areCurrent && !m.site.Since.Equal(newest.site.Since)
		if m != newest {
			_ = m.Close() // no request is in flight
		}
	}
	if isMixed {
		_ = newest.Close()
		return nil, errors.New("--endpoints has members of two clusters; name only those of the old site")
	}
	return newest, nil
}

func connectMember(ctx context.Context, a *remote.Access, k revert.Keys) (*Member, error) {
	c, err := past.Connect(a)
	if err != nil {
		return nil, err
	}
	m := &Member{Client: c.Client, Endpoint: a.Endpoints[0], keys: k}

	// A linearizable read makes the member catch up, if it can.
	limited, cancel := context.WithTimeout(ctx, remote.StatusTimeout)
	defer cancel()
	_, unconfirmed := m.ReadHeader(limited, k, 0)

	// The role is read before the revision, which is final if the site accepts no writes.
	m.site, m.pageErr = readSitePage(ctx, a)
	m.MayLag = unconfirmed != nil && m.site.Role != site.Fenced && m.site.Role != site.Standby

	m.Serializable = true
	header, err := m.ReadHeader(ctx, k, 0)
	if err != nil {
		_ = m.Close() // no request is in flight
		return nil, err
	}
	m.cluster, m.revision = header.ClusterId, header.Revision
	return m, nil
}

// readSitePage logs in, because a member tells the fork only to administrators.
func readSitePage(ctx context.Context, a *remote.Access) (protocol.SitePage, error) {
	c, err := remote.LogIn(a)
	if err != nil {
		return protocol.SitePage{}, err
	}
	defer c.Close()

	var page protocol.StatusPage
	if err := c.GetJSON(ctx, c.URLs[0]+protocol.StatusPath, &page); err != nil || page.Site == nil {
		return protocol.SitePage{}, err
	}
	return *page.Site, nil
}

const afterAdvice = "give --after with the revision from which `dolmen cluster take-over` has jumped"

// Fork returns the last revision that the member's site shares with the other one. The error says
// why the member cannot tell.
func (m *Member) Fork() (int64, error) {
	switch s := m.site; {
	case m.pageErr != nil:
		return 0, fmt.Errorf("only a site of Dolmen knows the last common revision; %s (%w)", afterAdvice, m.pageErr)
	case s.Role == site.Primary && s.Fork != 0:
		return 0, fmt.Errorf("this site has taken over; run the command at the old site, with --after=%d", s.Fork)
	case s.Standby != nil && s.Standby.Stopped == "":
		return 0, errors.New("this site follows its source, and has no writes of its own")
	case s.Fork == 0:
		return 0, errors.New("this site does not know the last common revision, or the user is no administrator; " +
			"if it is the old site, " + afterAdvice)
	}
	return m.site.Fork, nil
}
