// Package failover tests and measures what clients see when the leader of a cluster is killed or
// frozen. The members are processes with the default timeouts.
//
// `make test-failover` runs the tests, and `make bench-failover` the comparison with etcd.
package failover
