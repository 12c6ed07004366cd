package kubernetes

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// selection parses "NAMESPACE|KIND|OBJECT".
func selection(t *testing.T, text string) Selection {
	parts := strings.Split(text+"||", "|")
	s, err := ParseSelection("", parts[0], parts[1], parts[2])
	require.NoError(t, err)
	return s
}

func TestSelection(t *testing.T) {
	const definition = definitions + "/policies.a.io"
	paths := strings.Fields(definition + ` a.io/policies/shop/p a.io/policies/x/p a.io/shop/global b.io/services/shop/web
		clusterroles/shop events/shop/e health ingress/x/web namespaces/shop namespaces/shop2 services/specs/shop/web`)
	shop := "a.io/policies/shop/p b.io/services/shop/web namespaces/shop services/specs/shop/web"
	policies := definition + " a.io/policies/shop/p a.io/policies/x/p"
	for text, want := range map[string]string{
		"shop": shop, " Shop\r\n": shop, "||ns/shop": shop, "specs": "",
		"|policies.a.io": policies, "|Policy": policies, "||crd/policies.a.io": policies, "|policies.b.io": "",
		"x|policy":                          "a.io/policies/x/p",
		"shop||svc/web":                     "services/specs/shop/web",
		"shop|Service|web":                  "services/specs/shop/web",
		"||service.b.io web":                "b.io/services/shop/web",
		"||ingresses.networking.k8s.io/web": "ingress/x/web",
		"x||clusterrole/shop":               "clusterroles/shop",
	} {
		var got []string
		for _, path := range paths {
			if s := selection(t, text); s.Matches([]byte(DefaultRegistry + path)) {
				require.True(t, strings.HasPrefix(DefaultRegistry+path, s.Prefix()))
				got = append(got, path)
			}
		}
		require.Equal(t, want, strings.Join(got, " "), text)
	}

	for _, registry := range []string{"k8s", "/k8s", " /k8s/ "} {
		s, err := ParseSelection(registry, "shop", "", "")
		require.NoError(t, err)
		require.Equal(t, "/k8s/", s.Registry())
	}
	for _, bad := range [][3]string{{}, {"a,b"}, {"", "pod/a"}, {"", "", "web"}, {"a", "", "pod/"}, {"", "", "pod/a/b"}} {
		_, err := ParseSelection("", bad[0], bad[1], bad[2])
		require.Error(t, err, bad)
	}
}

func TestFreshMarkOfEncryptedNamespace(t *testing.T) {
	search, err := NewDeletionSearch(selection(t, "n"))
	require.NoError(t, err)
	const head, account = "namespaces/n", "serviceaccounts/n/default"
	for i, step := range []struct {
		path    string
		version int64 // 0 is a removal
	}{{head, 1}, {account, 1}, {head, 2}, {account, 0}, {head, 0}, {account, 1}, {head, 1}, {head, 2}, {account, 0}} {
		e := &mvccpb.Event{Kv: &mvccpb.KeyValue{
			Key: []byte(DefaultRegistry + step.path), ModRevision: int64(i + 1), Version: step.version,
		}}
		if step.version == 0 {
			e.Type = mvccpb.Event_DELETE
		}
		search.Add(e)
		require.Equal(t, step.version == 2, search.MayHaveJustBegun(), i)
	}

	found, err := search.Find()
	require.NoError(t, err)
	require.Equal(t, Deletion{selection(t, "n"), 7, 2}, found)
}

func TestDeletionSearch(t *testing.T) {
	paths := map[byte]string{
		'n': "namespaces/shop", 'a': "serviceaccounts/shop/default", 'd': definitions + "/widgets.a.io",
		'p': "pods/shop/p", 'q': "pods/other/p",
	}
	values := map[byte]string{'+': stored("u", "", ""), '~': stored("u", terminating, ""), '?': encrypted}

	// Each word of a history is one revision, from 1 on. "-" is a removal.
	for _, c := range []struct {
		selected, history string
		before            int64
		failure           string
	}{
		{"shop", "n+ n+ p+ n~ p- n~ n-", 3, ""},
		{"shop", "n+ n~ n~", 1, ""},
		{"shop", "n+ n~ n- n+ n+", 1, ""},
		{"shop", "n+ n~ n- n+ n~ n-", 4, ""},
		{"shop", "n~ n~ n-", 0, "does not show"},
		{"shop", "n+ p+ p-", 0, "does not show"},
		{"shop", "n? a? n? p+ n? p- a- n? n-", 4, ""},
		{"shop", "n? a? n? a- n- n?", 2, ""},
		{"shop", "n? a? n? a- a?", 0, "does not show"},
		{"|widget", "d+ d~ d~ d-", 1, ""},
		{"|widget", "d? d? d-", 0, "is encrypted"},
		{"||pod/p", "q+ p+ p-", 2, ""},
		{"||pod/p", "q+ p+ p- q-", 0, "may mean Pod other/p or Pod shop/p"},
	} {
		search, err := NewDeletionSearch(selection(t, c.selected))
		require.NoError(t, err)
		for range 2 { // parts of an archive overlap
			for i, word := range strings.Fields(c.history) {
				e := &mvccpb.Event{Kv: &mvccpb.KeyValue{
					Key: []byte(DefaultRegistry + paths[word[0]]), Value: []byte(values[word[1]]),
					ModRevision: int64(i + 1),
				}}
				if word[1] == '-' {
					e.Type = mvccpb.Event_DELETE
				}
				if strings.HasPrefix(string(e.Kv.Key), search.Prefix()) {
					search.Add(e)
				}
			}
		}

		found, err := search.Find()
		require.Equal(t, c.before, found.Before, c.history)
		if c.failure != "" {
			require.ErrorContains(t, err, c.failure, c.history)
			continue
		}
		require.NoError(t, err, c.history)
		require.False(t, found.Selection.Matches([]byte(DefaultRegistry+paths['q'])))
	}

	_, err := NewDeletionSearch(selection(t, "|pods"))
	require.ErrorIs(t, err, ErrNeedsTime)
}
