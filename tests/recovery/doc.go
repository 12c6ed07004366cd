// Package recovery tests the recovery procedures of operators with clusters of processes. It stops,
// kills, forces, restores and replaces members, and checks that all acknowledged writes are still
// there. Where etcd behaves the same, the tests also run against etcd.
package recovery
