// Package kubernetes generates the table with which Dolmen decodes objects of Kubernetes, and
// compares the results with those of Kubernetes' own types.
//
// These types take minutes to compile, and must be newer than those of the other tests. So they are
// in a module of their own, which `make test-kubernetes` tests.
package kubernetes
