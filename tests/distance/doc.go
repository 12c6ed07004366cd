// Package distance measures etcd and Dolmen with delay between the members. Each member has a
// network namespace, so the kernel's TCP sees real delay, queues and loss.
//
// `make bench-distance` runs it. It needs root and iproute2.
package distance
