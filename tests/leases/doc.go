// Package leases tests that the leases of clients with thousands of them live on while the leader
// of the cluster changes. The clients renew them with etcd's own client, through a follower.
package leases
