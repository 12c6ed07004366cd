// Package integration tests Dolmen through the packages of etcd's Go client and through etcdctl.
//
// The tests check the guarantees of the client packages, for example that only one client holds a
// mutex. etcdctl runs the same commands against Dolmen and etcd, and the outputs are compared with
// IDs and times masked.
package integration
