package config

import (
	"flag"
	"fmt"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/input"
	"github.com/dolmen-io/dolmen/internal/engine"
)

// Usage returns the beginning of the program's help. name is the name under which it was started,
// and commands is the list of its commands.
func Usage(name, commands string) string {
	return strings.NewReplacer("$COMMANDS", commands, "$CLIENT", name+" ctl", "$NAME", name).Replace(`Usage:
  $NAME COMMAND
  $NAME [flags]
$COMMANDS
Without a command, $NAME runs a member. Without flags, that is a cluster of one, with
clients on http://localhost:2379 and data in ./default.etcd.

` + usageEnd)
}

// EtcdUsage is Usage for the name etcd, under which the program has no tools.
func EtcdUsage() string {
	return strings.NewReplacer("$CLIENT", "etcdctl", "$NAME", "etcd").Replace(`Usage:

  $NAME [flags]
    Run a member. Without flags: a cluster of one, clients on http://localhost:2379,
    data in ./default.etcd.

  $NAME --config-file FILE
    Run a member as a YAML or JSON file says, instead of flags and environment.

  $NAME --version
  $NAME --help

` + usageEnd)
}

const usageEnd = `A flag may also be given as an environment variable: --listen-client-urls is
DOLMEN_LISTEN_CLIENT_URLS or ETCD_LISTEN_CLIENT_URLS.

First steps, the second and third in another terminal:

  $NAME
  $CLIENT put greeting hello
  $CLIENT get greeting
`

// commonFlags returns the flags that most users need: for a member, a cluster, TLS and its data.
func commonFlags() []string {
	return strings.Fields(`name data-dir config-file listen-client-urls advertise-client-urls
		listen-peer-urls initial-advertise-peer-urls join expect initial-cluster
		cluster-key
		cert-file key-file trusted-ca-file client-cert-auth peer-cert-file peer-key-file peer-trusted-ca-file
		backup-to auto-compaction-mode auto-compaction-retention quota-backend-bytes log-level version`)
}

// HelpCommonFirst is Help with a first group of the flags that most users need.
func HelpCommonFirst(engines engine.Descriptions) string {
	return formatHelp(slices.Concat(splitCommon(engines))) + formatGates()
}

// HelpCommon lists only the flags that most users need.
func HelpCommon(engines engine.Descriptions) string {
	common, _ := splitCommon(engines)
	return formatHelp(common)
}

// splitCommon returns the options of commonFlags in a group of their own, and the other options.
func splitCommon(engines engine.Descriptions) (common, others []*option) {
	t := newOptionTable(defaultWith(engines))
	for _, name := range commonFlags() {
		o := t.find(name)
		o.group, common = "Common flags", append(common, o)
	}
	return common, slices.DeleteFunc(t.options, func(o *option) bool { return slices.Contains(common, o) })
}

// Help returns the list of all flags with their defaults, in groups. engines are the storage
// engines that the program contains.
func Help(engines engine.Descriptions) string {
	return formatHelp(newOptionTable(defaultWith(engines)).options) + formatGates()
}

// formatHelp lists options under the titles of their groups.
func formatHelp(options []*option) string {
	var b strings.Builder
	group := ""
	for _, o := range options {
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
	return b.String()
}

func formatGates() string {
	var b strings.Builder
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
		d := input.EditDistance(key, k)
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
