package kubernetes

import (
	"bytes"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/display"
)

// registryFolders are the folders in which distributions of Kubernetes keep their objects.
var registryFolders = []string{DefaultRegistry, "/kubernetes.io/"}

// Registries returns the prefixes of a key that are named like the folder of an API server, such as
// /registry/ or /a/registry/, the shortest first. Other programs may use these names too.
func Registries(key string) (found []string) {
	for _, folder := range registryFolders {
		if at := strings.Index(key, folder); at >= 0 {
			found = append(found, key[:at+len(folder)])
		}
	}
	slices.Sort(found)
	return found
}

// IsUsualRegistry reports whether a prefix is the default of a distribution of Kubernetes.
func IsUsualRegistry(prefix string) bool { return slices.Contains(registryFolders, prefix) }

// NameKey returns the arguments with which ParseSelection selects the object of a key. Both are
// empty if the key cannot be that of an object.
func NameKey(registry, key string) (namespace, object string) {
	n, ok := parseKey(registry, []byte(key))
	if !ok {
		return "", ""
	}
	return n.namespace, describeResource(n.resource) + "/" + n.name
}

// HasHeartbeats reports whether Kubernetes needs puts below a prefix for heartbeats or leader
// election.
func HasHeartbeats(prefix string) bool {
	return slices.ContainsFunc([]string{leases, serverLeases, nodes, pods}, func(resource string) bool {
		folder := DefaultRegistry + resource + "/"
		return strings.HasPrefix(folder, prefix) || strings.HasPrefix(prefix, folder)
	})
}

// IsSecretKey reports whether a key is in a folder of Secrets, below any prefix.
func IsSecretKey(key string) bool { return strings.Contains(key, "/secrets/") }

// FindEncryption returns "aescbc:v1:key1" for a value that begins with "k8s:enc:aescbc:v1:key1:",
// and "" for a value that is not encrypted.
func FindEncryption(value []byte) string {
	const maxLabel = 100
	rest, isEncrypted := bytes.CutPrefix(value, []byte("k8s:enc:"))
	if !isEncrypted {
		return ""
	}
	parts := bytes.SplitN(rest[:min(len(rest), maxLabel)], []byte(":"), 4)
	if len(parts) < 4 {
		return "?"
	}
	return display.QuoteUnprintable(string(bytes.Join(parts[:3], []byte(":"))))
}
