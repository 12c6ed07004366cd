package kubernetes

import (
	"cmp"
	"errors"
	"fmt"
	"path"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/input"
)

// Selection names objects as kubectl does: a namespace, a kind with its definition, or one object.
// It needs only keys, so it also selects encrypted objects.
type Selection struct {
	registry  string // ends with a slash
	namespace string // empty means any
	kind      string // as for hasKind; empty selects the whole namespace
	name      string // empty means any
}

// ParseSelection parses what a user has typed. registry is kube-apiserver's --etcd-prefix, or empty
// for its default. object is KIND/NAME, or NAME if kind is given. A namespace beside a kind or an
// object narrows them.
func ParseSelection(registry, namespace, kind, object string) (Selection, error) {
	s := Selection{
		registry:  strings.TrimSuffix(path.Join("/", cmp.Or(strings.TrimSpace(registry), DefaultRegistry)), "/") + "/",
		namespace: strings.ToLower(strings.TrimSpace(namespace)),
		kind:      strings.ToLower(strings.TrimSpace(kind)),
		name:      strings.TrimSpace(object),
	}
	if s.name != "" && s.kind == "" {
		at := strings.IndexAny(s.name, "/ ")
		if at <= 0 || at == len(s.name)-1 {
			return s, fmt.Errorf("the object %q needs a kind and a name, as in deployment/web", object)
		}
		s.kind, s.name = strings.ToLower(s.name[:at]), strings.TrimSpace(s.name[at+1:])
	}

	switch {
	case s.namespace == "" && s.kind == "":
		return s, errors.New("name a namespace, a kind or an object")
	case strings.ContainsAny(s.namespace, "/, "):
		return s, fmt.Errorf("%q is not the name of one namespace", namespace)
	case strings.ContainsAny(s.kind, "/, "):
		return s, fmt.Errorf("%q is not one kind, such as deployments or widgets.example.com", s.kind)
	case strings.Contains(s.name, "/"):
		return s, fmt.Errorf("%q is not one object; give its kind once, and its namespace separately", object)
	case s.name != "" && (hasKind(namespaces, s.kind) || hasKind(definitions, s.kind)):
		return s.narrow(objectName{resource: loadBuiltIns().folders[s.kind], name: strings.ToLower(s.name)}), nil
	}
	return s, nil
}

// narrow returns the selection of exactly one object, with all that it contains.
func (s Selection) narrow(n objectName) Selection {
	switch n.resource {
	case namespaces:
		return Selection{registry: s.registry, namespace: n.name}
	case definitions:
		return Selection{registry: s.registry, kind: n.name}
	}
	return Selection{s.registry, n.namespace, strings.ToLower(describeResource(n.resource)), n.name}
}

// String returns "namespace shop", "kind widgets" or "deployment/web in namespace shop".
func (s Selection) String() string {
	var parts []string
	if s.name != "" {
		parts = append(parts, s.kind+"/"+s.name)
	} else if s.kind != "" {
		parts = append(parts, "kind "+s.kind)
	}
	if s.namespace != "" {
		parts = append(parts, "namespace "+s.namespace)
	}
	return display.QuoteUnprintable(strings.Join(parts, " in "))
}

// Registry returns the prefix of all keys of Kubernetes.
func (s Selection) Registry() string { return s.registry }

// Prefix returns a prefix of all selected keys.
func (s Selection) Prefix() string {
	if folder := loadBuiltIns().folders[s.kind]; folder != "" {
		return s.registry + folder + "/"
	}
	return s.registry
}

// Matches reports whether a key is selected. A namespace does not include its events.
func (s Selection) Matches(key []byte) bool {
	n, ok := parseKey(s.registry, key)
	return ok && s.includes(n)
}

func (s Selection) includes(n objectName) bool {
	if s.kind == "" {
		return s.isHead(n) || n.namespace == s.namespace && n.resource != events
	}
	return s.isHead(n) || s.isOfKind(n)
}

// isOfKind reports whether an object has the selected kind, namespace and name. Like kubectl, it
// ignores the namespace for objects of the whole cluster.
func (s Selection) isOfKind(n objectName) bool {
	return (s.name == "" || n.name == s.name) && s.isInScope(n) && hasKind(n.resource, s.kind)
}

// isInScope reports whether an object is not in another namespace than the selected one.
func (s Selection) isInScope(n objectName) bool {
	return s.namespace == "" || n.namespace == "" || n.namespace == s.namespace
}

// isHead reports whether the deletion of n deletes the whole selection.
func (s Selection) isHead(n objectName) bool {
	switch {
	case s.kind == "":
		return n == objectName{resource: namespaces, name: s.namespace}
	case s.name != "":
		return s.isOfKind(n)
	}
	plural, group, _ := strings.Cut(n.name, ".")
	return s.namespace == "" && n.resource == definitions && hasKind(group+"/"+plural, s.kind)
}

// NamePrefix returns a prefix of the keys among which a misspelt name may be found.
func (s Selection) NamePrefix() string {
	switch {
	case s.kind == "":
		return s.registry + namespaces + "/"
	case s.name == "":
		return s.registry + definitions + "/"
	}
	return s.Prefix()
}

// resembles reports whether the user may have meant an object.
func (s Selection) resembles(n objectName) bool {
	switch {
	case s.kind == "":
		return n.resource == namespaces && isSimilar(s.namespace, n.name)
	case s.name == "":
		return n.resource == definitions && isSimilar(s.kind, n.name)
	}
	return n.name == s.name || hasKind(n.resource, s.kind) && isSimilar(s.name, n.name)
}

// isSimilar reports whether a typed name is the beginning of a name, or has a few typos.
func isSimilar(typed, name string) bool {
	const minBeginning, maxLength = 3, 253
	if name == "" || len(typed) > maxLength {
		return false
	}
	if len(typed) >= minBeginning && strings.HasPrefix(name, typed) {
		return true
	}
	return input.EditDistance(typed, name) <= min(2, (len(typed)+1)/2)
}

// ParseExclusions parses the objects that a user leaves out of s. Each is KIND/NAME or KIND.
func (s Selection) ParseExclusions(texts []string) (all []Selection, _ error) {
	for _, text := range texts {
		kind, object := text, ""
		if strings.Contains(text, "/") {
			kind, object = "", text
		}
		excluded, err := ParseSelection(s.registry, "", kind, object)
		if err != nil {
			return nil, fmt.Errorf("cannot exclude %q: %w", text, err)
		}
		all = append(all, excluded)
	}
	return all, nil
}

// typed returns the text that ParseExclusions has parsed.
func (s Selection) typed() string {
	switch {
	case s.kind == "":
		return "namespace/" + s.namespace
	case s.name == "":
		return s.kind
	}
	return s.kind + "/" + s.name
}

// undoCommand returns the command that brings the selection back from a state, or from before its
// last deletion if to is empty.
func (s Selection) undoCommand(to string) Command {
	c := Command{"undo"}
	if s.name != "" {
		c = append(c, "--object="+s.typed())
	} else if s.kind != "" {
		c = append(c, "--kind="+s.kind)
	}
	if s.namespace != "" {
		c = append(c, "--namespace="+s.namespace)
	}
	if s.registry != DefaultRegistry {
		c = append(c, "--etcd-prefix="+s.registry)
	}
	if to != "" {
		c = append(c, "--to="+to)
	}
	return c
}
