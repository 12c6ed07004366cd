package start

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// ErrOldPeer says that another member still runs etcd 3.5, or has not finished the upgrade from it.
var ErrOldPeer = errors.New("etcd 3.5 cannot be in one cluster with Dolmen")

// versionTimeout is how long a silent peer URL delays a start. The running member asks again.
const versionTimeout = time.Second

// PeerVersion is the answer of another member about its version.
type PeerVersion struct {
	Member membership.Member

	// Server is the version of the member, and Cluster that of its cluster. Both are empty if Err
	// is set, which means that the member has not answered.
	Server, Cluster string
	Err             error
}

// isOld reports whether the member runs etcd 3.5 or older, or etcd 3.6 in a cluster of that
// version. Members of Dolmen also report such a cluster for a while after a conversion.
func (p PeerVersion) isOld() bool {
	return membership.WritesV2Requests(p.Server, p.Cluster) && !membership.VersionsCompatible(p.Server, "3.7.0")
}

// IsStopped reports whether the member's machine can be reached, and no process listens at its peer
// URL. Other kinds of silence may be due to the network.
func (p PeerVersion) IsStopped() bool {
	return errors.Is(p.Err, syscall.ECONNREFUSED) || errors.Is(p.Err, syscall.ENOENT)
}

// AskVersions asks all members except self for their versions, in parallel.
func AskVersions(ctx context.Context, client *peers.Client, self Identity, members []membership.Member) []PeerVersion {
	others := slices.DeleteFunc(slices.Clone(members), func(m membership.Member) bool { return m.ID == self.Member })
	return chans.Gather(others, func(m membership.Member) PeerVersion {
		return askVersion(ctx, client.WithTimeout(versionTimeout), self.Cluster, m)
	})
}

func askVersion(ctx context.Context, client *peers.Client, cluster uint64, m membership.Member) PeerVersion {
	p := PeerVersion{Member: m}
	if p.Server, p.Cluster, p.Err = client.Versions(ctx, m.PeerURLs); !p.isOld() {
		return p
	}

	// The answer does not name its cluster, and another etcd may have got the member's address.
	for _, url := range m.PeerURLs {
		if theirs, err := client.Members(ctx, url); err == nil && theirs.ID != cluster {
			return PeerVersion{Member: m, Err: fmt.Errorf("%s belongs to another cluster", url)}
		}
	}
	return p
}

// CheckPeerVersions returns ErrOldPeer if one of the other members is too old for a conversion.
// Members that have not answered do not count.
func CheckPeerVersions(others []PeerVersion) error {
	var old []string
	for _, p := range others {
		if p.isOld() {
			old = append(old, fmt.Sprintf("%s runs etcd %s in a cluster of version %s",
				describeMember(p.Member), p.Server, p.Cluster))
		}
	}
	if len(old) == 0 {
		return nil
	}
	return fmt.Errorf("%w: %s; either upgrade all members to etcd 3.6 first and then swap one at a time, "+
		"or stop all members and then start Dolmen on each", ErrOldPeer, strings.Join(old, ", "))
}

// CheckMajorityVersions is CheckPeerVersions for a voter whose directory belongs to Dolmen. It
// fails only if the voters that run etcd 3.5 leave it no majority.
func CheckMajorityVersions(others []PeerVersion) error {
	voters, usable := 1, 1
	for _, p := range others {
		if p.Member.IsLearner {
			continue
		}
		voters++
		if !membership.WritesV2Requests(p.Server, "") {
			usable++
		}
	}
	if usable >= membership.Quorum(voters) {
		return nil
	}
	return CheckPeerVersions(others)
}

// LenientMembers describes the members that apply requests of users which Dolmen rejects, such as
// "b runs etcd 3.6.5". release is the patch release that they need. Both are empty without such
// members.
func LenientMembers(others []PeerVersion) (members, release string) {
	var found []string
	for _, p := range others {
		if fixed := membership.ReleaseWithSamePermissions(p.Server); fixed != "" {
			found = append(found, describeMember(p.Member)+" runs etcd "+p.Server)
			release = cmp.Or(release, fixed)
		}
	}
	return strings.Join(found, ", "), release
}
