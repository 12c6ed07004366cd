package start

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// A cluster can outgrow the --join of its founders. If all machines of that list lose their disks,
// they look like new machines to each other. Only the other members still know the cluster, and
// they call these machines:
//
//   - A member calls the other members of its cluster, to exchange raft messages.
//   - A member calls the machines of its own --join that are not members, see CallAbsent.
//
// So a machine listens before it founds a cluster, and founds none while it has a caller. It joins
// the caller's cluster only if that cluster lists it already, because the address may have been
// reused for another purpose. A call comes too late if the proposer has already read the agreement
// of the machine, and commits (see Candidate).

const (
	// listenTime is how long a machine must have had no call before it founds a cluster. If a
	// caller found the machine switched off, it tries again after two seconds.
	listenTime = 3 * time.Second
	// absentCallInterval is how often CallAbsent calls a machine.
	absentCallInterval = 500 * time.Millisecond
	// maxCallers limits the callers that a machine remembers. One that answers is enough.
	maxCallers = 16
)

// Caller is a member of a cluster that has called a machine without data.
type Caller struct {
	URL     string `json:"url"` // its peer URL
	Cluster uint64 `json:"cluster"`
}

// callLog collects the calls that a machine receives. It is safe for concurrent use.
type callLog struct {
	ignored uint64 // the cluster of --ignore-cluster

	// mu guards the fields below.
	mu         sync.Mutex
	callers    []Caller  // those recorded since drain last ran
	quietSince time.Time // when a member last called, or else when the machine began to listen
}

// record adds the sender of a request to the callers, and restarts the wait of listenTime. It does
// nothing unless the sender is a member of a cluster other than the ignored one.
func (l *callLog) record(r *http.Request) {
	// The calls of CallAbsent have the cluster ID in AnnounceHeader, and other requests of members
	// have it in ClusterHeader.
	cluster, err := types.IDFromString(cmp.Or(r.Header.Get(peers.AnnounceHeader), r.Header.Get(peers.ClusterHeader)))
	if err != nil || uint64(cluster) == l.ignored {
		return // the request names no cluster, or the ignored one
	}
	urls, err := types.NewURLs(strings.Split(r.Header.Get(peers.URLsHeader), ","))
	if err != nil {
		return // the sender is no member, because members always send their URLs
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	l.quietSince = time.Now()
	for _, u := range urls.StringSlice() {
		l.callers = addCaller(l.callers, Caller{URL: u, Cluster: uint64(cluster)})
	}
}

// drain adds the callers in the log to those in known, returns the combined list, and empties the
// log. The list has no duplicates, and at most maxCallers entries.
//
// answers has what machines have just reported about themselves, by peer URL. If a caller has
// answered, the cluster in its answer replaces the recorded one. A caller is left out if it belongs
// to the ignored cluster, or no longer belongs to any cluster.
//
// listening says that the machine must still wait for calls: less than listenTime has passed since
// the last call, or since the machine began to listen.
func (l *callLog) drain(known []Caller, answers map[string]Answer) (callers []Caller, listening bool) {
	l.mu.Lock()
	defer l.mu.Unlock()

	for _, c := range slices.Concat(known, l.callers) {
		if a, answered := answers[c.URL]; answered {
			c.Cluster = a.Cluster // 0 if the caller belongs to no cluster any more
		}
		if c.Cluster != 0 && c.Cluster != l.ignored {
			callers = addCaller(callers, c)
		}
	}
	l.callers = nil
	return callers, time.Since(l.quietSince) < listenTime
}

// addCaller appends c to callers, unless the list has it already or has maxCallers entries.
func addCaller(callers []Caller, c Caller) []Caller {
	if len(callers) == maxCallers || slices.Contains(callers, c) {
		return callers
	}
	return append(callers, c)
}

// explainSilentCaller says that a machine waits for a caller that does not answer.
func explainSilentCaller(c Caller) string {
	return fmt.Sprintf("%s, which has called this machine for cluster %[2]s and does not answer. Start it, and open "+
		"its port. To found a new cluster although that one may still exist, add --ignore-cluster=%[2]s",
		c.URL, types.ID(c.Cluster))
}

// explainForeignCaller says that a machine waits because of a caller whose cluster does not list
// it.
func explainForeignCaller(c Caller) string {
	return fmt.Sprintf("an operator: %[1]s calls this machine for cluster %[2]s, and this machine is not a member of it. "+
		"To join that cluster, add %[1]s to --join. To have another cluster here, add --ignore-cluster=%[2]s",
		c.URL, types.ID(c.Cluster))
}

// CallAbsent regularly announces this cluster to each machine of --join that is not a member, until
// ctx ends. Such a machine was removed, is being replaced, or was left out by a restore or by
// --force-new-cluster. Without these calls it could found a second cluster when it starts without
// data.
func (s Starter) CallAbsent(ctx context.Context, cluster uint64, members func() []membership.Member) {
	client := s.Client.WithTimeout(newClusterTimeout)
	defer client.CloseIdleConnections()
	own := types.URLs(s.Config.AdvertisePeerURLs).StringSlice()

	deadline.Every(ctx, absentCallInterval, func(time.Time) {
		addresses, _ := s.Config.JoinAddresses(ctx, s.Resolver)
		chans.Each(addresses, func(_ int, address string) {
			if _, isMember := memberAt(members(), address); !isMember {
				client.Announce(ctx, address, cluster, own)
			}
		})
	})
}

// memberAt returns the member that has a peer URL, and whether there is one.
func memberAt(members []membership.Member, peerURL string) (membership.Member, bool) {
	for _, m := range members {
		if slices.Contains(m.PeerURLs, peerURL) {
			return m, true
		}
	}
	return membership.Member{}, false
}
