package past

import (
	"cmp"
	"math"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// Connection is a connection to a cluster, over gRPC and to the HTTP pages of its members.
type Connection struct {
	*revert.Client
	Access  *remote.Access
	Members Members // without a login
}

// Connect connects to the cluster. The times of revisions are requested without a login,
// which they do not need.
func Connect(a *remote.Access) (*Connection, error) {
	members, err := remote.NewClient(a.WithoutUser())
	if err != nil {
		return nil, err
	}
	client, err := a.Connect()
	if err != nil {
		return nil, err
	}
	return &Connection{ // a timeout of 0 means no limit
		Client: &revert.Client{Client: client, Timeout: cmp.Or(max(a.Timeout, 0), math.MaxInt64)},
		Access: a, Members: MembersOf(members),
	}, nil
}

// MembersOf returns the members at the endpoints of a client, with its rights.
func MembersOf(c *remote.Client) Members {
	return Members{URLs: c.URLs, GetJSON: c.GetJSON}
}
