package repair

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

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// NeedsRemoval reports whether one of the names may be that of a member of the cluster. It works
// without a quorum and without a login. If no member answers, it returns an error, unless each name
// is a URL whose host does not exist. That exception lets a hook of the Helm chart run before the
// first installation, when there are no pods yet.
func NeedsRemoval(ctx context.Context, client *remote.Client, names []string) (bool, error) {
	// Get the cluster's list of members. The survey also returns endpoints that are not in that
	// list; they are left out.
	survey := client.Survey(ctx, remote.SurveyOptions{Timeout: remote.StatusTimeout, SkipsReplicas: true})
	members := slices.DeleteFunc(survey.Members, func(m *diagnosis.Member) bool { return m.Listed == nil })
	if len(members) > 0 {
		isMember := func(name string) bool {
			return slices.ContainsFunc(members, func(m *diagnosis.Member) bool { return mayBeNamed(m, name) })
		}
		return slices.ContainsFunc(names, isMember), nil
	}

	return false, CheckAbsent(ctx, names, func() error {
		noAnswer := errors.New("no member answers at " + strings.Join(client.Access.Endpoints, ","))
		return cmp.Or(client.Access.CheckReachable(ctx), noAnswer)
	})
}

// CheckAbsent is NeedsRemoval for a cluster that cannot be asked, for the reason that findCause
// returns. Only a name whose host does not exist is then certainly no member. Others are an error.
func CheckAbsent(ctx context.Context, names []string, findCause func() error) error {
	for _, name := range names {
		if mayExist(ctx, name) {
			return fmt.Errorf("nothing was removed, because %s may be a member, and the cluster cannot be "+
				"asked; repair the cluster before you make it smaller: %w", name, findCause())
		}
	}
	return nil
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
