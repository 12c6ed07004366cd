package server

import (
	"context"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// settleWrites frees the room of limited writes whose outcome is unknown, until ctx ends. Its
// barrier is an empty transaction, which members of etcd apply too.
func (m *Member) settleWrites(ctx context.Context) error {
	return m.serving.prefixes.RunSettler(ctx, func(ctx context.Context) error {
		_, err := m.requests.proposer.Propose(ctx, &pb.InternalRaftRequest{Txn: &pb.TxnRequest{}})
		return err // a rejected entry has passed through the log too
	})
}

// prefixPage returns the usage of all key prefixes.
func (m *Member) prefixPage() *diagnosis.PrefixPage {
	page := m.serving.prefixes.Page()
	page.Member = m.cfg.Name
	return page
}

// ownPrefixPage returns the usage of the prefixes whose keys a user may all read. The rules are
// left out, because they name the prefixes of other users.
func (m *Member) ownPrefixPage(who auth.Identity) *diagnosis.PrefixPage {
	users, all := m.storage.state.Users(), m.prefixPage()
	if !all.Counting {
		all.Prefixes = append(all.Prefixes, m.findUnusedPrefixes(users, who.User, all.Prefixes)...)
	}

	own := &diagnosis.PrefixPage{Member: all.Member, Counting: all.Counting}
	for _, u := range all.Prefixes {
		// A prefix ends with a slash, so its range ends at the next character.
		name, isPrefix := strings.CutSuffix(prefix.Unescape(u.Prefix), "/")
		if isPrefix && !u.Shared && users.CheckAccess(who, []byte(name+"/"), []byte(name+"0"), auth.Read) == nil {
			own.Prefixes = append(own.Prefixes, u)
		}
	}
	own.Tracked = len(own.Prefixes)
	return own.Summary()
}

// findUnusedPrefixes returns the limited prefixes in which a permission of a user begins, and which
// are not among the used ones. So a new tenant sees its limit before its first write.
func (m *Member) findUnusedPrefixes(
	users *auth.View, user string, used []diagnosis.PrefixUsage,
) (unused []diagnosis.PrefixUsage) {
	rules := m.settings.live.Load().PrefixLimits
	roles, _ := users.UserRoles(user) // a deleted user has none
	for _, role := range roles {
		permissions, _ := users.RolePermissions(role) // likewise
		for _, p := range permissions {
			at, length := rules.Match(p.Key)
			if at == prefix.NoRule {
				continue
			}

			// The keys may also be counted in the sum of the rule's further prefixes.
			rule, name := rules.List()[at], prefix.Escape(string(p.Key[:length]))
			hasKeys := func(u diagnosis.PrefixUsage) bool { return u.Prefix == name || u.Prefix == rule.Pattern }
			if !slices.ContainsFunc(used, hasKeys) && !slices.ContainsFunc(unused, hasKeys) {
				unused = append(unused, diagnosis.PrefixUsage{Prefix: name, Limit: &rule.Limit})
			}
		}
	}
	return unused
}
