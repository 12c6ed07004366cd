package config

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"
)

// A start must take the files of etcd, which ignores unknown keys and takes the last of two equal
// ones. So it refuses only the slips that lose a protection, a value of a section, or a value of a
// setting that etcd lacks. A reload and `dolmen check-config` have no such duty, and report every
// slip.

// ErrDuplicateKey refuses a configuration file in which a second key discards a value of the first.
var ErrDuplicateKey = errors.New("a setting in the configuration file would have no effect")

// ErrSlip refuses the reload of a file that has a new unknown or duplicate key.
var ErrSlip = errors.New("the configuration file has a new mistake")

// Slips describes the keys and variables that are unknown or given twice. Each text is the same for
// as long as its mistake stays in the file. The texts have no values, which may be secrets.
func (c *Config) Slips() (slips []string) {
	slips = slices.Clone(c.unknownKeys)
	for _, d := range c.duplicateKeys {
		slips = append(slips, fmt.Sprintf("the key %s is given twice", d.key))
	}
	if c.File.unreadLine() > 0 {
		slips = append(slips, "the file is not read to its end")
	}
	for _, s := range c.misspelledVariables {
		slips = append(slips, fmt.Sprintf("the variable %s is unknown", s.source))
	}
	return slips
}

// checkNoNewSlips returns ErrSlip if next has a slip that c lacks.
func (c *Config) checkNoNewSlips(next *Config) error {
	known := c.Slips()
	added := slices.DeleteFunc(next.Slips(), func(slip string) bool { return slices.Contains(known, slip) })
	if len(added) == 0 {
		return nil
	}
	return fmt.Errorf("%w: %s", ErrSlip, strings.Join(slices.Compact(added), ", and "))
}

// checkDuplicateKeys returns ErrDuplicateKey if a duplicate key discards a value by mistake.
func (c *Config) checkDuplicateKeys() error {
	for _, d := range c.duplicateKeys {
		for _, key := range slices.Sorted(maps.Keys(d.first)) {
			if c.losesValue(d, key) {
				return fmt.Errorf("%w: %s has %s in lines %d and %d, and the second discards %s; keep one of them",
					ErrDuplicateKey, c.File.Path, d.key, d.firstLine, d.secondLine, key)
			}
		}
	}
	return nil
}

// losesValue reports whether a start must refuse what a duplicate does to one of its first values.
func (c *Config) losesValue(d duplicateKey, key string) bool {
	options := allOptions(defaultWith(c.engines))
	i := slices.IndexFunc(options, func(o *option) bool {
		return o.key != "" && strings.HasPrefix(strings.ToLower(key)+".", o.key+".")
	})
	had := d.first[key]
	has, isRepeated := d.second[key]
	if i < 0 || had == "" || had == has {
		return false
	}

	o := options[i]
	if isSection(d.key) && !isRepeated {
		byDefault := o.Value.String()
		return o.Value.Set(had) != nil || o.Value.String() != byDefault
	}
	isOwn := strings.HasSuffix(o.Usage, " Dolmen only.")
	hidesData := o.key == "data-dir" || o.key == "wal-dir" // the member would begin an empty store
	return isOwn || hidesData || d.differsInCase
}

// isFormerKey reports whether older versions of etcd had a key that has no option here. Many files
// still have these.
func isFormerKey(key string) bool {
	return slices.Contains([]string{
		"debug", "discovery-fallback", "log-output", "log-package-levels",
		experimental + "backend-bbolt-freelist-type",
		"client-transport-security.ca-file", "peer-transport-security.ca-file",
		"peer-transport-security.peer-client-cert-auth",
	}, key)
}

// duplicateKey is a key that one section of the configuration file has twice.
type duplicateKey struct {
	key                   string // with its sections
	firstLine, secondLine int

	// first and second have the texts below the two keys, by their paths.
	first, second map[string]string

	// differsInCase is true if YAML takes the two for different keys. Their order then does not
	// decide which one counts.
	differsInCase bool
}

// outline has the facts of a configuration file that are lost when it is converted to JSON.
type outline struct {
	duplicates []duplicateKey

	// templates are the keys whose values an alias repeats, as for a merge key.
	templates []string
}

// readOutline returns the outline of a text that flattenSettings has accepted. That bounds the
// expansion of aliases, and excludes cycles.
func readOutline(text string) (o outline, err error) {
	var document yaml.Node
	if err := yaml.Unmarshal([]byte(text), &document); err != nil || len(document.Content) == 0 {
		return o, err
	}

	aliased := map[*yaml.Node]bool{}
	markAliased(&document, aliased)
	o.addSection("", document.Content[0], aliased)
	return o, nil
}

// markAliased adds the nodes to which the aliases below n refer.
func markAliased(n *yaml.Node, aliased map[*yaml.Node]bool) {
	if n.Alias != nil {
		aliased[n.Alias] = true
	}
	for _, child := range n.Content {
		markAliased(child, aliased)
	}
}

// addSection adds the keys of a mapping and of those inside it. prefix is as for flattenInto.
func (o *outline) addSection(prefix string, section *yaml.Node, aliased map[*yaml.Node]bool) {
	if section.Kind != yaml.MappingNode {
		return
	}

	type pair struct{ key, value *yaml.Node }
	seen := map[string]pair{}
	for nodes := range slices.Chunk(section.Content, 2) {
		p := pair{nodes[0], nodes[1]}
		if isMergeKey(p.key) {
			continue
		}

		// Only the keys of settings ignore case, and not those in a value, such as prefixes.
		path := prefix + p.key.Value
		if prefix == "" || isSection(strings.TrimSuffix(prefix, ".")) {
			path = strings.ToLower(path)
		}
		if first, found := seen[path]; found {
			d := duplicateKey{
				key: path, firstLine: first.key.Line, secondLine: p.key.Line,
				first: map[string]string{}, second: map[string]string{}, differsInCase: first.key.Value != p.key.Value,
			}
			collectValues(d.first, path, first.value)
			collectValues(d.second, path, p.value)
			o.duplicates = append(o.duplicates, d)
		}
		seen[path] = p

		if aliased[p.value] || slices.ContainsFunc(p.value.Content, func(n *yaml.Node) bool { return aliased[n] }) {
			o.templates = append(o.templates, path)
		}
		o.addSection(path+".", p.value, aliased)
	}
}

func isMergeKey(key *yaml.Node) bool { return key.ShortTag() == "!!merge" }

// collectValues adds the texts in a node to values, by their paths. A list has the text of its
// flag.
func collectValues(values map[string]string, path string, n *yaml.Node) {
	switch n = cmp.Or(n.Alias, n); {
	case n.Kind == yaml.SequenceNode:
		for _, element := range n.Content {
			collectValues(values, path, element)
		}
	case n.Kind == yaml.MappingNode:
		for pair := range slices.Chunk(n.Content, 2) {
			if isMergeKey(pair[0]) {
				collectValues(values, path, pair[1])
			} else {
				collectValues(values, path+"."+pair[0].Value, pair[1])
			}
		}
	case n.ShortTag() != "!!null":
		values[path] = strings.TrimPrefix(values[path]+","+n.Value, ",")
	}
}
