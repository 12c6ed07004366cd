package etcdapi

import (
	"context"

	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// countStream counts a new stream for its client, and returns the name of the client. The caller
// must release the slot in Clients.Streams.
func (s *Services) countStream(ctx context.Context) (client string) {
	s.awaitToken(ctx) // or a stream right after a login at another member would count for its address
	client = s.clientID(ctx)
	s.options.Clients.Streams.Add(client)
	return client
}

// Holders returns the clients that have the most watches, streams or leases at this member.
func (s *Services) Holders() []telemetry.Holder {
	var all []telemetry.Holder
	for client, n := range s.options.Clients.Watches.Counts() {
		all = append(all, telemetry.Holder{Name: client, Watches: int64(n)})
	}
	for client, n := range s.options.Clients.Streams.Counts() {
		all = append(all, telemetry.Holder{Name: client, Streams: int64(n)})
	}
	if owners := s.options.LeaseOwners; owners != nil {
		for client, n := range owners.Counts() {
			all = append(all, telemetry.Holder{Name: client, Leases: int64(n)})
		}
	}
	return telemetry.RankHolders(all)
}
