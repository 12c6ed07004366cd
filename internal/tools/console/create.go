package console

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// newPage is the body of the form for a new key.
type newPage struct{ Submit, Cancel string }

// readNew returns the form for a new key in a folder. It leads to the same difference as an edit,
// so a key that exists is not overwritten unasked.
func (r *reader) readNew(ctx context.Context) (page, error) {
	prefix := r.query.Get("prefix")
	p := r.newKeyPage(prefix, "")
	p.Title, p.Body = "New key", newPage{r.address("edit"), r.address("keys", "prefix", prefix)}
	if err := r.checkReadable(ctx, prefix); err != nil {
		return p, err
	}
	return p, r.checkCreatable(ctx, prefix)
}

// errRegistry is the error for a new key among the objects of Kubernetes. Its API server cannot
// list a kind of objects if one of them is plain text.
var errRegistry = requestError{
	http.StatusUnprocessableEntity,
	errors.New("the console creates no keys among Kubernetes objects; use kubectl, or restore a deleted object from its versions"),
}

// checkCreatable returns errRegistry if name, a key or a prefix, is in a folder where Kubernetes
// keeps its objects.
//
// Such a folder is one of kubernetes.Registries, like /registry/ or /a/registry/. Other programs
// may use these names too, so checkCreatable reads the first keys of the folder, and looks for an
// object of Kubernetes. If the folder is empty or the user may not read it, checkCreatable guesses:
// /registry/ belongs to Kubernetes, but a nested folder such as /a/registry/ does not.
func (r *reader) checkCreatable(ctx context.Context, name string) error {
	const inspected = 5 // how many keys of a folder are read
	for _, folder := range kubernetes.Registries(name) {
		res, err := r.keys().Get(ctx, folder, clientv3.WithPrefix(), clientv3.WithLimit(inspected))
		if err != nil && !isDenied(err) {
			return err
		}
		isObject := func(kv *mvccpb.KeyValue) bool { return r.inspect(string(kv.Key), kv.Value).isOfKubernetes() }
		seesKeys := err == nil && len(res.Kvs) > 0
		if seesKeys && slices.ContainsFunc(res.Kvs, isObject) {
			return errRegistry
		}
		if !seesKeys && kubernetes.IsUsualRegistry(folder) {
			return errRegistry
		}
	}
	return nil
}

// notAnObject is the reason for which an import leaves a key of Kubernetes alone.
const notAnObject = "not an object"

// registryGuard keeps an import from writing other values among the objects of Kubernetes. It asks
// the cluster once for each folder.
type registryGuard struct {
	reader     *reader
	isRegistry map[string]bool // by folder
	err        error           // of the first request that has failed
}

// findReason returns notAnObject if a change must not be written, and otherwise "".
func (g *registryGuard) findReason(ctx context.Context, c revert.Change) string {
	key := string(c.After.Key)
	switch {
	case g.reader.inspect(key, c.After.Value).isOfKubernetes():
	case c.Before == nil && g.isInRegistry(ctx, key),
		c.Before != nil && g.reader.inspect(key, c.Before.Value).isOfKubernetes():
		return notAnObject
	}
	return ""
}

// isInRegistry reports whether checkCreatable refuses a key. It caches the answer for the key's
// folder. If the cluster cannot be asked, it returns false and records the error in g.err.
func (g *registryGuard) isInRegistry(ctx context.Context, key string) bool {
	folders := kubernetes.Registries(key)
	if len(folders) == 0 {
		return false
	}
	folder := folders[len(folders)-1] // it begins with the others
	if isRegistry, isKnown := g.isRegistry[folder]; isKnown {
		return isRegistry
	}

	err := g.reader.checkCreatable(ctx, folder)
	isRegistry := errors.Is(err, errRegistry)
	if !isRegistry { // err is nil, or the request has failed
		g.err = cmp.Or(g.err, err)
	}
	g.isRegistry[folder] = isRegistry
	return isRegistry
}
