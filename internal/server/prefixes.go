package server

import (
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// prefixPage returns the usage of all key prefixes.
func (s *statusPages) prefixPage() *protocol.PrefixPage {
	page := s.serving.prefixes.Page()
	page.Member = s.cfg.Name
	return page
}

// ownPrefixPage returns the usage of the prefixes whose keys a user may all read. The rules are
// left out, because they name the prefixes of other users.
func (s *statusPages) ownPrefixPage(who auth.Identity) *protocol.PrefixPage {
	users, all := s.storage.state.Users(), s.prefixPage()
	if !all.Counting {
		all.Prefixes = append(all.Prefixes, s.findUnusedPrefixes(users, who.User, all.Prefixes)...)
	}

	own := &protocol.PrefixPage{Member: all.Member, Counting: all.Counting}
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
func (s *statusPages) findUnusedPrefixes(
	users *auth.View, user string, used []protocol.PrefixUsage,
) (unused []protocol.PrefixUsage) {
	rules := s.settings.live.Load().PrefixLimits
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
			hasKeys := func(u protocol.PrefixUsage) bool { return u.Prefix == name || u.Prefix == rule.Pattern }
			if !slices.ContainsFunc(used, hasKeys) && !slices.ContainsFunc(unused, hasKeys) {
				unused = append(unused, protocol.PrefixUsage{Prefix: name, Limit: &rule.Limit})
			}
		}
	}
	return unused
}
