// Package compat compares the responses of Dolmen and etcd, which must be equal.
//
// A scenario is a function that sends requests to a server through a Recorder. It runs once against
// etcd 3.7.5 and once against Dolmen. Each run leaves a transcript of requests, responses and
// errors, and the two transcripts must be equal. Scenarios use the raw gRPC stubs: a client library
// maps errors and hides fields. The oracle is the running etcd, so a scenario states no
// expectations of its own.
//
// With -endpoint leader or -endpoint follower each side of a scenario, and of the random
// comparison, is a cluster of three members, and the scenario talks to the one in that role
// (role.go). IDs and addresses differ between runs, so the transcript shows the role of the member
// instead. Terms are relative to the first one (target.go). The scenarios of members_test.go, and
// one random sequence for each role, run in all roles without the flag.
//
// A realm is a server with users. In matrix_test.go callers without a token, users and root, with
// every kind of token and certificate, try every method of etcd's services; the outcomes are
// etcd's. coverage_test.go names the tests of each method, and fails if one is missing.
//
// The random comparison (random_test.go) generates sequences of operations from a seed, runs them
// in step on both servers and shrinks a sequence that shows a difference to a file in testdata/,
// where it is replayed ever after.
package compat
