// Package publish runs `make publish` against Debian's docker-registry on loopback, and reads the
// result back with skopeo and Helm. The images are those of tools/images, with a tiny program in the
// place of Dolmen. The tests have the build tag publish. Run them with `make test-publish`.
package publish
