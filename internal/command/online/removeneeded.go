package online

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// ifNeededVariable stands for the flag --if-needed. The Helm chart sets it instead of the flag,
// because older programs ignore a variable.
const ifNeededVariable = "ETCDCTL_IF_NEEDED"

// needsRemoval reports whether one of the names may be that of a member of the cluster. It works
// without a quorum and without a login. If no member answers, it returns an error, unless each name
// is a URL whose host does not exist. That exception lets a hook of the Helm chart run before the
// first installation, when there are no pods yet.
func needsRemoval(ctx context.Context, p *command.Process, cmd *cobra.Command, names []string) (bool, error) {
	// Get the cluster's list of members. The survey also returns endpoints that are not in that
	// list; they are left out. A failure to connect is reported below, if it matters.
	var members []*diagnosis.Member
	status := &statusCall{Process: p}
	connectErr := status.connect(cmd)
	if connectErr == nil {
		isUnlisted := func(m *diagnosis.Member) bool { return m.Listed == nil }
		members = slices.DeleteFunc(status.survey(ctx).Members, isUnlisted)
	}
	if len(members) > 0 {
		isMember := func(name string) bool {
			return slices.ContainsFunc(members, func(m *diagnosis.Member) bool { return mayBeNamed(m, name) })
		}
		return slices.ContainsFunc(names, isMember), nil
	}

	// Without a list of members, only a name whose host does not exist is certainly no member.
	for _, name := range names {
		if mayExist(ctx, name) {
			cause := status.explainNoMembers(ctx, connectErr)
			return false, fmt.Errorf("nothing was removed, because %s may be a member, and the cluster cannot be "+
				"asked; repair the cluster before you make it smaller: %w", name, cause)
		}
	}
	return false, nil
}

// explainNoMembers returns the most exact reason why no member has answered. connectErr is the
// result of connect.
func (c *statusCall) explainNoMembers(ctx context.Context, connectErr error) error {
	if c.client == nil { // the flags were refused, so there is no endpoint to try
		return connectErr
	}
	noAnswer := errors.New("no member answers at " + strings.Join(c.access.endpoints, ","))
	return cmp.Or(c.access.checkReachable(ctx), connectErr, noAnswer)
}

// mayExist returns false only for a URL whose host name is known not to exist.
func mayExist(ctx context.Context, name string) bool {
	u, err := url.Parse(name)
	if err != nil || u.Hostname() == "" {
		return true
	}
	settings, _ := os.ReadFile("/etc/resolv.conf") // without it, the name stays as it is
	_, err = net.DefaultResolver.LookupHost(ctx, qualifyPodName(u.Hostname(), string(settings)))
	var lookup *net.DNSError
	return !errors.As(err, &lookup) || !lookup.IsNotFound
}

// qualifyPodName returns the absolute name for a pod of the Helm chart, POD.RELEASE-peers, if the
// settings of the resolver are those of a pod. The DNS of Kubernetes passes the short name on to a
// server that may never answer. Other names stay as they are.
func qualifyPodName(host, settings string) string {
	if strings.Count(host, ".") != 1 || !strings.HasSuffix(host, "-peers") {
		return host
	}

	// In a pod, the first search domain is NAMESPACE.svc.DOMAIN.
	for line := range strings.Lines(settings) {
		if words := strings.Fields(line); len(words) > 1 && words[0] == "search" &&
			strings.Contains(words[1], ".svc.") {
			return host + "." + strings.TrimSuffix(words[1], ".") + "."
		}
	}
	return host
}

// mayBeNamed is isNamed for a member whose addresses may be hidden from the caller. It then assumes
// that the member is named after its host, perhaps with a number.
func mayBeNamed(m *diagnosis.Member, text string) bool {
	listed := membership.Member{
		ID: m.Listed.ID, Name: m.Name, PeerURLs: m.Listed.PeerURLs, ClientURLs: m.Listed.ClientURLs,
	}
	u, err := url.Parse(text)
	if err != nil || u.Hostname() == "" || len(listed.PeerURLs) > 0 {
		return isNamed(listed, text)
	}
	host, _, _ := strings.Cut(u.Hostname(), ".")
	return m.Name == host || strings.HasPrefix(m.Name, host+"-")
}
