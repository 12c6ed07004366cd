// Package images unpacks the OCI archives of a release with skopeo and umoci, and runs them in
// namespaces as a container runtime does. The tests have the build tag images, and need root and
// the program of `make static`. Run them with `make test-images`.
package images
