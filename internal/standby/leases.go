package standby

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

const (
	// listTimeout limits a request for all leases.
	listTimeout = 3 * requestTimeout
	// parallelLookups is how many leases are looked up at once: 1,280 a second at 100 ms.
	parallelLookups = 128
	// parallelRenewals keeps the unread responses of a stream within gRPC's smallest window.
	parallelRenewals = 1024
	// entryLeases is the number of leases in an entry of 1 MiB.
	entryLeases = 1 << 16
	// A client of etcd may grant an ID again with another TTL. So each list also looks up a few known
	// leases, and that of a switch up to a second's worth.
	rechecks, finalRechecks = 8, 1024
)

// leaseInterval returns the time between two lists of n leases, so that the source lists at most
// 10,000 a second. Leases with keys do not wait for a list.
func leaseInterval(n int) time.Duration { return time.Duration(n) * time.Second / 10_000 }

// copyLeases gives the standby the leases of the source.
func (s *session) copyLeases(ctx context.Context, isFinal bool) error {
	// The own list comes first. A lease in it that the source then lacks has ended.
	table, own := s.State.Leases(), s.leaseTTLs()

	trusted, doubted := maps.Clone(own), rechecks
	if isFinal {
		doubted = finalRechecks
	}
	for id := range trusted { // in a random order
		if len(own)-len(trusted) == doubted {
			break
		}
		delete(trusted, id)
	}
	changes, err := s.listLeases(ctx, trusted)
	if err != nil {
		return err
	}

	for id, ownTTL := range own {
		if ttl, exists := changes[id]; !exists {
			changes[id] = site.Ended
		} else if table.LimitTTL(ttl) == ownTTL {
			delete(changes, id)
		}
	}
	return s.commit(ctx, leaseEntries(changes)...)
}

// leaseTTLs returns the granted TTL of each lease of this site.
func (s *Site) leaseTTLs() map[int64]int64 {
	ttls := map[int64]int64{}
	for _, l := range s.State.Leases().List() {
		ttls[l.ID] = l.TTL
	}
	return ttls
}

// listLeases returns the TTL of each lease of the source. etcd lists only IDs, so known TTLs are
// reused.
func (s *session) listLeases(ctx context.Context, known map[int64]int64) (map[int64]int64, error) {
	p, err := s.ask(ctx, s.control, question{WantsLeases: true})
	if err != nil {
		return nil, err
	}
	all := map[int64]int64{}
	if !p.isEtcd {
		return all, site.ReadLeases(p.Leases, func(id, ttl int64) error {
			all[id] = ttl
			return nil
		})
	}

	ids, err := s.control.listLeaseIDs(ctx)
	if err != nil {
		return nil, err
	}
	var unknown []int64
	for id := range ids {
		if ttl, isKnown := known[id]; isKnown {
			all[id] = ttl
		} else {
			unknown = append(unknown, id)
		}
	}

	found, err := s.control.readTTLs(ctx, unknown)
	maps.Copy(all, found)
	return all, err
}

func (l *link) listLeaseIDs(ctx context.Context) (map[int64]struct{}, error) {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	list, err := pb.NewLeaseClient(l).LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	if err != nil {
		return nil, err
	}

	ids := map[int64]struct{}{}
	for _, lease := range list.GetLeases() {
		ids[lease.GetID()] = struct{}{}
	}
	return ids, nil
}

// readTTLs returns the granted TTLs of those leases that still exist.
func (l *link) readTTLs(ctx context.Context, ids []int64) (map[int64]int64, error) {
	leases, err := l.lookUpLeases(ctx, ids)
	ttls := map[int64]int64{}
	for id, lease := range leases {
		ttls[id] = lease.GetGrantedTTL()
	}
	return ttls, err
}

// lookUpLeases returns the times of those leases that still exist.
func (l *link) lookUpLeases(ctx context.Context, ids []int64) (found map[int64]*pb.LeaseTimeToLiveResponse, err error) {
	found = map[int64]*pb.LeaseTimeToLiveResponse{}
	var mu sync.Mutex // guards the results
	for some := range slices.Chunk(ids, parallelLookups) {
		limited, cancel := context.WithTimeout(ctx, requestTimeout)
		chans.Each(some, func(_ int, id int64) {
			lease, askErr := pb.NewLeaseClient(l).LeaseTimeToLive(limited, &pb.LeaseTimeToLiveRequest{ID: id})
			mu.Lock()
			defer mu.Unlock()
			if askErr != nil {
				err = askErr
			} else if lease.GetGrantedTTL() > 0 {
				found[id] = lease
			}
		})
		cancel()
		if err != nil {
			return nil, err
		}
	}
	return found, nil
}

// renewLeases renews leases, and returns those that do not exist.
func (l *link) renewLeases(ctx context.Context, ids []int64) (gone []int64, err error) {
	for some := range slices.Chunk(ids, parallelRenewals) {
		missing, err := l.renewOnOneStream(ctx, some)
		if gone = append(gone, missing...); err != nil {
			return gone, err
		}
	}
	return gone, nil
}

func (l *link) renewOnOneStream(ctx context.Context, ids []int64) (gone []int64, err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	stream, err := pb.NewLeaseClient(l).LeaseKeepAlive(ctx)
	if err != nil {
		return nil, err
	}

	for _, id := range ids {
		if stream.Send(&pb.LeaseKeepAliveRequest{ID: id}) != nil {
			break // Recv returns the reason
		}
	}
	for range ids {
		renewed, err := stream.Recv()
		if err != nil {
			return gone, err
		}
		if renewed.GetTTL() <= 0 {
			gone = append(gone, renewed.GetID())
		}
	}
	return gone, nil
}

// leaseEntries returns the entries that set the TTLs of leases.
func leaseEntries(ttls map[int64]int64) (entries []site.Entry) {
	for ids := range slices.Chunk(slices.Sorted(maps.Keys(ttls)), entryLeases) {
		e := site.Entry{Kind: site.Leases}
		for _, id := range ids {
			e.Body = site.AppendLease(e.Body, id, ttls[id])
		}
		entries = append(entries, e)
	}
	return entries
}
