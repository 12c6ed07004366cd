// Package integration tests Dolmen through the packages of etcd's Go client and through etcdctl.
//
// The tests check the guarantees of the client packages, for example that only one client holds a
// mutex. etcdctl runs the same commands against Dolmen and etcd, and the outputs are compared with
// IDs and times masked.
//
// Other tests run the commands for operators, and restore, force and replace members. Those named
// TestRecovery check that all acknowledged writes are still there afterwards, also with etcd where
// it behaves the same. They are slow, and need the build tag outages.
package integration
