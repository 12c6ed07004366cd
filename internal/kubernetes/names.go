package kubernetes

import (
	"fmt"
	"strings"
	"sync"

	"github.com/dolmen-io/dolmen/internal/base/display"
)

// DefaultRegistry is the prefix of kube-apiserver's keys, unless it has --etcd-prefix.
const DefaultRegistry = "/registry/"

// DefaultNamespaces is a small folder in DefaultRegistry that is never empty.
const DefaultNamespaces = DefaultRegistry + namespaces + "/"

// The folders of the resources that have rules of their own.
const (
	namespaces          = "namespaces"
	definitions         = "apiextensions.k8s.io/customresourcedefinitions"
	events              = "events"
	nodes               = "minions"
	pods                = "pods"
	services            = "services/specs"
	endpoints           = "services/endpoints"
	endpointSlices      = "endpointslices"
	addresses           = "ipaddresses"
	ranges              = "ranges"
	claims              = "persistentvolumeclaims"
	volumes             = "persistentvolumes"
	deviceClaims        = "resourceclaims"
	leases              = "leases"
	serverLeases        = "masterleases"
	serviceAccounts     = "serviceaccounts"
	secrets             = "secrets"
	configMaps          = "configmaps"
	jobs                = "jobs"
	cronJobs            = "cronjobs"
	statefulSets        = "statefulsets"
	replicaSets         = "replicasets"
	controllerRevisions = "controllerrevisions"
)

// objectName is what a key tells about its object. So it is known also if the value is encrypted.
type objectName struct {
	// resource is the folder of the kind, such as "pods" or "example.com/widgets".
	resource  string
	namespace string // empty for an object of the whole cluster
	name      string
}

// parseKey returns the name in a key. ok is false if the key cannot be that of an object below the
// prefix registry.
func parseKey(registry string, key []byte) (n objectName, ok bool) {
	path, ok := strings.CutPrefix(string(key), registry)
	if !ok {
		return n, false
	}

	// The group of a custom resource must contain a dot, and no built-in folder does.
	folder, rest, _ := strings.Cut(path, "/")
	if folder == "services" || strings.Contains(folder, ".") {
		var second string
		second, rest, _ = strings.Cut(rest, "/")
		folder += "/" + second
	}

	n = objectName{resource: folder, name: rest}
	if namespace, name, isNamespaced := strings.Cut(rest, "/"); isNamespaced {
		n.namespace, n.name = namespace, name
	}
	return n, n.name != "" && !strings.Contains(n.name, "/") && n.path() == path
}

// path returns the key without the prefix of the registry.
func (n objectName) path() string { return n.resource + "/" + n.qualified() }

// qualified returns "kube-system/coredns".
func (n objectName) qualified() string {
	if n.namespace == "" {
		return n.name
	}
	return n.namespace + "/" + n.name
}

// String returns "Pod kube-system/coredns".
func (n objectName) String() string {
	return display.QuoteUnprintable(describeResource(n.resource) + " " + n.qualified())
}

// typed returns the name as users give it to kubectl: "pod/coredns".
func (n objectName) typed() string {
	return strings.ToLower(describeResource(n.resource)) + "/" + n.name
}

// maxNamed is how many objects one remark names.
const maxNamed = 12

// describeObjects returns the first names of some objects, and their number if there are more.
func describeObjects(all []objectName) string {
	var names []string
	for _, n := range all[:min(len(all), maxNamed)] {
		names = append(names, n.String())
	}
	if len(all) > maxNamed {
		names = append(names, fmt.Sprintf("... (%d)", len(all)))
	}
	return strings.Join(names, ", ")
}

// containers returns the objects whose deletion deletes n: its namespace, and the definition of a
// custom resource.
func (n objectName) containers() (found []objectName) {
	if n.namespace != "" {
		found = append(found, objectName{resource: namespaces, name: n.namespace})
	}
	if isCustom(n.resource) {
		found = append(found, objectName{resource: definitions, name: describeResource(n.resource)})
	}
	return found
}

// isCustom reports whether a folder has custom resources.
func isCustom(resource string) bool {
	return strings.Contains(resource, ".") && loadBuiltIns().kinds[resource] == ""
}

// describeResource returns a name of a folder's kind that kubectl accepts: "Pod", or
// "widgets.example.com".
func describeResource(resource string) string {
	if kind := loadBuiltIns().kinds[resource]; kind != "" {
		return kind
	}
	if group, plural, hasGroup := strings.Cut(resource, "/"); hasGroup {
		return plural + "." + group
	}
	return resource
}

// hasKind reports whether a folder has the objects of a kind. The kind is in lower case, singular
// or plural, and may end with its group. A built-in kind hides custom ones of the same name.
func hasKind(resource, kind string) bool {
	if folder := loadBuiltIns().folders[kind]; folder != "" {
		return resource == folder
	}

	word, wantedGroup, _ := strings.Cut(kind, ".")
	group, plural, hasGroup := strings.Cut(resource, "/")
	if !hasGroup { // a built-in kind that is newer than the table
		group, plural = "", resource
	}
	return (wantedGroup == "" || wantedGroup == group) && (plural == word || plural == pluralize(word))
}

// pluralize returns the usual plural of a kind in lower case.
func pluralize(kind string) string {
	for _, ending := range []string{"s", "x", "ch", "sh"} {
		if strings.HasSuffix(kind, ending) {
			return kind + "es"
		}
	}
	if stem, found := strings.CutSuffix(kind, "y"); found && strings.TrimRight(stem, "aeiou") == stem {
		return stem + "ies"
	}
	return kind + "s"
}

// builtIns has the names of the built-in kinds.
type builtIns struct {
	folders map[string]string // by each name of a kind, in lower case
	kinds   map[string]string // by folder
}

// irregularFolders has the kinds whose folder is not their plural.
var irregularFolders = map[string]string{
	"Node": nodes, "Service": services, "Endpoints": endpoints, "Ingress": "ingress",
	"ReplicationController": "controllers", "CustomResourceDefinition": definitions,
	"APIService": "apiregistration.k8s.io/apiservices",
}

// shortNames has the abbreviations that kubectl accepts.
var shortNames = map[string]string{
	"cj": "cronjob", "cm": "configmap", "crd": "customresourcedefinition", "crds": "customresourcedefinition",
	"csr": "certificatesigningrequest", "deploy": "deployment", "ds": "daemonset", "ep": "endpoints",
	"hpa": "horizontalpodautoscaler", "ing": "ingress", "limits": "limitrange", "netpol": "networkpolicy",
	"no": "node", "ns": "namespace", "pc": "priorityclass", "pdb": "poddisruptionbudget", "po": "pod",
	"pv": "persistentvolume", "pvc": "persistentvolumeclaim", "quota": "resourcequota",
	"rc": "replicationcontroller", "rs": "replicaset", "sa": "serviceaccount", "sc": "storageclass",
	"sts": "statefulset", "svc": "service",
}

var loadBuiltIns = sync.OnceValue(func() *builtIns {
	b := &builtIns{folders: map[string]string{}, kinds: map[string]string{}}
	b.add("apiextensions.k8s.io/v1", "CustomResourceDefinition")
	b.add("apiregistration.k8s.io/v1", "APIService")
	for kind := range loadSchema().kinds {
		b.add(kind[0], kind[1])
	}
	for short, kind := range shortNames {
		b.folders[short] = b.folders[kind]
	}
	return b
})

func (b *builtIns) add(apiVersion, kind string) {
	singular := strings.ToLower(kind)
	folder, isIrregular := irregularFolders[kind]
	if !isIrregular {
		folder = pluralize(singular)
	}

	b.kinds[folder] = kind
	for _, word := range []string{singular, pluralize(singular)} {
		b.folders[word] = folder
		b.folders[qualifyKind(apiVersion, word)] = folder
	}
}

// qualifyKind returns "deployment.apps" for "apps/v1" and "Deployment".
func qualifyKind(apiVersion, kind string) string {
	if group, _, hasGroup := strings.Cut(apiVersion, "/"); hasGroup {
		kind += "." + group
	}
	return strings.ToLower(kind)
}
