package config

import (
	"flag"
	"fmt"
	"strings"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// Usage returns the short help of the program. name is the name under which it was started.
func Usage(name string) string {
	client, tools := name+" ctl", "\n  "+name+" help\n    List the tools: a client, backups, checks and more.\n"
	if name == "etcd" { // started under this name, the program has no tools
		client, tools = "etcdctl", ""
	}
	return strings.NewReplacer("$TOOLS", tools, "$CLIENT", client, "$NAME", name).Replace(`Usage:

  $NAME [flags]
    Run a member. Without flags: a cluster of one, clients on http://localhost:2379,
    data in ./default.etcd.

  $NAME --config-file FILE
    Run a member as a YAML or JSON file says, instead of flags and environment.

  $NAME --version
  $NAME --help
$TOOLS
A flag may also be given as an environment variable: --listen-client-urls is
DOLMEN_LISTEN_CLIENT_URLS or ETCD_LISTEN_CLIENT_URLS.

First steps, the second and third in another terminal:

  $NAME
  $CLIENT put greeting hello
  $CLIENT get greeting
`)
}

// Help returns the list of all flags with their defaults, in groups. engines are the storage
// engines that the program contains.
func Help(engines engine.Descriptions) string {
	var b strings.Builder
	group := ""
	for _, o := range newOptionTable(defaultWith(engines)).options {
		if o.hidden {
			continue
		}

		if o.group != group {
			group = o.group
			fmt.Fprintf(&b, "\n%s:\n", group)
		}
		shown := o.DefValue
		if o.helpDefault != "" {
			shown = o.helpDefault
		}
		fmt.Fprintf(&b, "  --%s '%s'\n    %s\n", o.Name, shown, o.Usage)
	}

	b.WriteString("\nFeature gates:\n")
	for _, gate := range KnownGates() {
		fmt.Fprintf(&b, "  %s=true|false (%s - default=%t)\n", gate.Name, gate.Stage, gate.Default)
	}
	return b.String()
}

// Flag describes a flag of a member for shell completion and suggestions.
type Flag struct {
	*flag.Flag
	// Choices are the valid values, nil unless they are a fixed list of words.
	Choices []string
}

// Flags returns the flags that Help lists, in its order. engines are the storage engines that the
// program contains.
func Flags(engines engine.Descriptions) []Flag {
	var all []Flag
	for _, o := range newOptionTable(defaultWith(engines)).options {
		if o.hidden {
			continue
		}
		f := Flag{Flag: o.Flag}
		if one, ok := o.Value.(choiceValue); ok {
			f.Choices = one.choices
		}
		all = append(all, f)
	}
	return all
}

// closestName returns the known name that was probably meant by a mistyped one, "" if none is
// similar. A name is similar if it differs in few letters, or if it is the same key in another
// section of the configuration file.
func closestName(key string, known []string) string {
	// least is the distance to beat. At first, a quarter of the letters may differ, and at least 2.
	best, least := "", max(2, len(key)/4)+1
	for _, k := range known {
		d := editDistance(key, k)
		if lastSegment(k) == lastSegment(key) {
			d = min(d, 1)
		}
		if d < least {
			best, least = k, d
		}
	}
	return best
}

// lastSegment returns the part of a key after its last section.
func lastSegment(key string) string { return key[strings.LastIndexByte(key, '.')+1:] }

// editDistance returns the number of letters that must be inserted, deleted or replaced to turn a
// into b (Levenshtein distance).
func editDistance(a, b string) int {
	row := make([]int, len(b)+1) // the distances of the first i letters of a to each beginning of b
	for j := range row {
		row[j] = j
	}

	// Each round adds the letter a[i] and updates row in place. The inner loop computes the
	// distance of a[:i+1] to b[:j+1]. diagonal is the distance of a[:i] to b[:j].
	for i := range len(a) {
		diagonal := row[0]
		row[0] = i + 1
		for j := range len(b) {
			replaced := diagonal
			if a[i] != b[j] {
				replaced++
			}
			inserted, deleted := row[j]+1, row[j+1]+1
			diagonal = row[j+1] // for the next j, before it is overwritten
			row[j+1] = min(replaced, inserted, deleted)
		}
	}
	return row[len(b)]
}
