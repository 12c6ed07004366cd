// Package browser walks through the pages of "dolmen console" in Chromium, against a member of
// Dolmen and one of etcd.
//
// The tests need Chromium, which `make test-console` installs, and are built with the tag browser
// alone.
package browser
