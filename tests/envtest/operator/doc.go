// Package operator stands for a project whose tests use envtest.
package operator
