// Package harness runs real server processes for tests: ours and etcd 3.7.5.
//
// A Member runs the processes of one member. It can be killed with SIGKILL, started again, and
// stopped cleanly.
//
// A Server is a Member on free loopback ports with a data directory of its own. Every server
// advertises the same peer and client URLs whatever port it listens on, so that cluster and member
// ids, which etcd derives from those URLs, are equal on all of them and answers can be compared
// literally.
//
// A Cluster is several such members that know each other. They keep their addresses over their
// starts, can be paused, and more of them can join.
//
// StartProcess runs any other program beside a test, and Addresses picks its ports. A command that
// a test only runs to its end needs no more than os/exec.
//
// Package proc builds all programs and runs all processes, also for the benchmarks. Package site
// makes namespaces, containers and networks of machines. Package kubelet runs pods. Package
// proc/loopdisk makes file systems that can lose power or freeze.
//
// Environment:
//
//	DOLMEN_TEST_SUBJECT  "dolmen" (default) or "etcd": what SubjectKind starts. With "etcd" the comparing tests run
//	                     etcd against etcd, which shows that a test is deterministic.
//	DOLMEN_TEST_ENGINE   engine of ours: "pebble" (default), "memory" or "rocksdb".
//	DOLMEN_TEST_TAGS     "rocksdb" adds that engine to the tests that run on each engine.
//	DOLMEN_BINARY, ETCD_BINARY, ETCD35_BINARY, ETCD36_BINARY, ETCD365_BINARY, ETCDCTL_BINARY,
//	ETCDUTL_BINARY, ETCDUTL35_BINARY
//	                     a ready binary instead of one built from source.
package harness
