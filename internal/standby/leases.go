package standby

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/state/site"
)

const (
	// listTimeout limits a request for all leases.
	listTimeout = 3 * requestTimeout
	// parallelLookups is how many leases are looked up at once: 1,280 a second at 100 ms.
	parallelLookups = 128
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
	table := s.State.Leases()
	own := map[int64]int64{}
	for _, l := range table.List() {
		own[l.ID] = l.TTL
	}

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

	limited, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	list, err := pb.NewLeaseClient(s.control).LeaseLeases(limited, &pb.LeaseLeasesRequest{})
	if err != nil {
		return nil, err
	}
	var unknown []int64
	for _, l := range list.GetLeases() {
		if ttl, isKnown := known[l.GetID()]; isKnown {
			all[l.GetID()] = ttl
		} else {
			unknown = append(unknown, l.GetID())
		}
	}

	found, err := s.control.readTTLs(ctx, unknown)
	maps.Copy(all, found)
	return all, err
}

// readTTLs returns the granted TTLs of those leases that still exist.
func (l *link) readTTLs(ctx context.Context, ids []int64) (ttls map[int64]int64, err error) {
	ttls = map[int64]int64{}
	var mu sync.Mutex // guards the results
	for some := range slices.Chunk(ids, parallelLookups) {
		limited, cancel := context.WithTimeout(ctx, requestTimeout)
		var asking sync.WaitGroup
		for _, id := range some {
			asking.Go(func() {
				lease, askErr := pb.NewLeaseClient(l).LeaseTimeToLive(limited, &pb.LeaseTimeToLiveRequest{ID: id})
				mu.Lock()
				defer mu.Unlock()
				if askErr != nil {
					err = askErr
				} else if lease.GetGrantedTTL() > 0 {
					ttls[id] = lease.GetGrantedTTL()
				}
			})
		}
		asking.Wait()
		cancel()
		if err != nil {
			return nil, err
		}
	}
	return ttls, nil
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
