package repair

import (
	"cmp"
	"fmt"
	"net"
	neturl "net/url"
	"slices"
	"strconv"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// describeMember returns the name, the ID and the peer URLs of a member.
func describeMember(m membership.Member) string {
	return fmt.Sprintf("%s (%s) at %s", cmp.Or(m.Name, "without a name"), types.ID(m.ID),
		strings.Join(m.PeerURLs, ", "))
}

// findMember returns the member that text identifies by its name, ID or address. It returns an
// error if no member fits, or if several fit equally well.
func findMember(members []membership.Member, text string) (membership.Member, error) {
	text = strings.TrimSpace(text)
	// The rules are in order of preference. The first one that fits any member decides.
	for _, fits := range []func(m membership.Member) bool{
		// A member that is being replaced is preferred, because its successor can have the same
		// name.
		func(m membership.Member) bool { return m.IsBeingReplaced() && isNamed(m, text) },
		// An exact name is preferred to what else isNamed accepts: a name in another letter case,
		// an ID or an address.
		func(m membership.Member) bool { return m.Name == text },
		func(m membership.Member) bool { return isNamed(m, text) },
	} {
		found := slices.DeleteFunc(slices.Clone(members), func(m membership.Member) bool { return !fits(m) })
		if len(found) == 1 {
			return found[0], nil
		}
		if len(found) > 1 {
			return membership.Member{}, newAmbiguityError(text, found)
		}
	}

	// No member fits, so the error lists all of them. An interrupted replacement may have removed
	// the member that text names. If the cluster looks like that, a hint says how to continue.
	var names []string
	hint := ""
	for _, m := range members {
		names = append(names, m.Label())
		if m.Role() == membership.Learner && membership.MayLackVote(members) {
			hint = fmt.Sprintf(
				"; if an interrupted replacement has removed the lost member, name the new one, %s, to give it the vote", m.Label())
		}
	}
	return membership.Member{}, fmt.Errorf("no member is called %q; the members are %s%s", text,
		strings.Join(names, ", "), hint)
}

// newAmbiguityError returns the error for a text that fits several members. It lists their IDs.
func newAmbiguityError(text string, found []membership.Member) error {
	var list strings.Builder
	for _, m := range found {
		fmt.Fprintf(&list, "\n  %s  %s at %s", types.ID(m.ID), cmp.Or(m.Name, "without a name"),
			strings.Join(m.OriginalPeerURLs(), ","))
		switch {
		case m.IsBeingReplaced():
			list.WriteString(", is being replaced")
		case m.IsReplica():
			list.WriteString(", a read replica")
		case m.IsLearner:
			list.WriteString(", a learner")
		}
	}
	return fmt.Errorf("several members match %q; give the ID of one:%s", text, &list)
}

// isNamed reports whether a text is the name, the ID or an address of a member.
func isNamed(m membership.Member, text string) bool {
	if text == "" { // a member that has never run has no name
		return false
	}
	id, err := strconv.ParseUint(strings.TrimPrefix(text, "0x"), 16, 64)
	if strings.EqualFold(m.Name, text) || err == nil && id == m.ID {
		return true
	}
	return slices.ContainsFunc(slices.Concat(m.OriginalPeerURLs(), m.ClientURLs), func(address string) bool {
		u, err := neturl.Parse(address)
		return err == nil && slices.Contains([]string{address, u.Host, u.Hostname()}, strings.TrimSuffix(text, "/"))
	})
}

// completeAddress turns an address into a list of one peer URL. A missing scheme or port is taken
// from the first of lostURLs, the peer URLs of the lost member. If lostURLs is empty, the defaults
// are http and 2380.
func completeAddress(address string, lostURLs []string) ([]string, error) {
	defaultsURL := "http://:2380" // the default scheme and peer port
	if len(lostURLs) > 0 {
		defaultsURL = lostURLs[0]
	}
	defaults, err := neturl.Parse(defaultsURL)
	if err != nil {
		return nil, err
	}

	trimmed := strings.TrimSuffix(strings.TrimSpace(address), "/")
	scheme, host, hasScheme := strings.Cut(trimmed, "://")
	if !hasScheme {
		scheme, host = defaults.Scheme, trimmed
	}
	if _, _, err := net.SplitHostPort(host); err != nil { // the address has no port
		host = net.JoinHostPort(strings.Trim(host, "[]"), defaults.Port())
	}
	urls, err := types.NewURLs([]string{scheme + "://" + host})
	if err != nil {
		return nil, fmt.Errorf("--address=%s: %w", address, err)
	}
	return urls.StringSlice(), nil
}
