// Package kubernetes generates the table with which Dolmen decodes objects of Kubernetes, and
// compares the results with those of Kubernetes' own types.
//
// These types take minutes to compile, so the tests are built with the tag kubernetes alone. `make
// kubernetes` runs them.
package kubernetes
