package operator

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"
	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/watch"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
)

func TestOnDolmen(t *testing.T) {
	environment := &envtest.Environment{}
	config, err := environment.Start()
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, environment.Stop()) })

	version, err := http.Get(environment.ControlPlane.Etcd.URL.JoinPath("dolmen/version").String())
	require.NoError(t, err)
	require.NoError(t, version.Body.Close())
	require.Equal(t, http.StatusOK, version.StatusCode, "the store is not Dolmen")

	c, err := client.NewWithWatch(config, client.Options{})
	require.NoError(t, err)
	events, err := c.Watch(t.Context(), &core.SecretList{}, client.InNamespace("default"))
	require.NoError(t, err)
	defer events.Stop()

	secret := &core.Secret{ObjectMeta: meta.ObjectMeta{Namespace: "default", Name: "a"}}
	require.NoError(t, c.Create(t.Context(), secret))
	require.Equal(t, watch.Added, (<-events.ResultChan()).Type)
	require.NoError(t, c.Delete(t.Context(), secret))
	require.Equal(t, watch.Deleted, (<-events.ResultChan()).Type)
}
