package kubernetes

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestFindEncryption(t *testing.T) {
	for value, want := range map[string]string{
		"k8s:enc:aescbc:v1:key1:\xff:": "aescbc:v1:key1",
		"k8s:enc:\xff":                 "?",
		"k8s\x00":                      "",
	} {
		require.Equal(t, want, FindEncryption([]byte(value)))
	}
}

// TestNameKey: the name of a key selects that key.
func TestNameKey(t *testing.T) {
	for key, registry := range map[string]string{
		"/registry/services/specs/shop/web":         "/registry/",
		"/a/registry/namespaces/shop":               "/a/registry/",
		"/kubernetes.io/example.com/widgets/shop/a": "/kubernetes.io/",
	} {
		require.Equal(t, []string{registry}, Registries(key))
		namespace, object := NameKey(registry, key)
		s, err := ParseSelection(registry, namespace, "", object)
		require.NoError(t, err)
		require.True(t, s.Matches([]byte(key)), key)
		require.False(t, s.Matches([]byte(key+"2")), key)
	}
}
