// Package envtest follows the manual's lines for envtest, with the real controller-runtime.
//
// That library takes minutes to compile. So it is in a module of its own, which `make test-envtest`
// tests.
package envtest
