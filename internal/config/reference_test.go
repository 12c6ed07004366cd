package config

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"sigs.k8s.io/yaml"

	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

var updateDocs = flag.Bool("update-docs", false, "write docs/configuration.md and deploy/dolmen.yaml anew")

// TestReference holds the page that lists all settings, and the sample file, against the flags, in
// both directions.
func TestReference(t *testing.T) {
	for path, want := range map[string]string{
		"docs/configuration.md": renderReference(),
		"deploy/dolmen.yaml":    renderSample(),
	} {
		path = filepath.Join("..", "..", path)
		if *updateDocs {
			require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o755))
			require.NoError(t, os.WriteFile(path, []byte(want), 0o644))
		}
		have, err := os.ReadFile(path)
		require.NoError(t, err)
		require.Equal(t, want, string(have), "run make docs")
	}
}

// TestSample: the sample is taken as it is and with every setting in it, and says what the defaults
// are.
func TestSample(t *testing.T) {
	var all strings.Builder
	for line := range strings.Lines(renderSample()) {
		name := strings.TrimLeft(line, " ")
		if setting, ok := strings.CutPrefix(name, "#"); ok && !strings.HasPrefix(setting, " ") {
			line = line[:len(line)-len(name)] + setting
		}
		all.WriteString(line)
	}
	require.NotEqual(t, renderSample(), all.String())
	for _, text := range []string{renderSample(), all.String()} {
		path := filepath.Join(t.TempDir(), "dolmen.yaml")
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		cfg, notices, err := Parse([]string{"--config-file", path}, nil, engines.DescribeAll())
		require.NoError(t, err, text)
		require.Empty(t, differences(cfg))
		for _, n := range notices {
			require.NotContains(t, n.Message, "unknown key")
			require.NotContains(t, n.Message, "no effect")
			require.NotContains(t, n.Message, "deprecated")
		}
	}
}

const referenceHead = `# Configuration

This page lists every setting of a member. ` + "`make docs`" +
	` writes this page from the program's flags, and a test checks that it is current.

A setting is given in one of three ways:

| as | example | rules |
|---|---|---|
| a flag | ` + "`--log-level=debug`" + ` | To start a member, pass only flags. ` +
	`If the first argument is not a flag, Dolmen takes it as the name of a [tool](tools.md) to run. |
| an environment variable | ` + "`DOLMEN_LOG_LEVEL=debug`" + `, ` + "`ETCD_LOG_LEVEL=debug`" +
	` | Both prefixes work. The member refuses to start if both variables are set and differ. ` +
	`It also refuses if a variable differs from the flag on the command line. |
| a key in the file of ` + "`--config-file`" + ` | ` + "`log-level: debug`" +
	` | YAML or JSON. The key is the flag's name, unless the column "in the file" gives another key. With ` +
	`a file, the member [ignores all other flags and variables](settings.md#use-a-configuration-file). It logs the ` +
	`flags and variables that it ignores, and any unknown keys in the file. If one of them asks for a protection, ` +
	`the member does not start. |

On this page, a dot in a key means that the key is nested. For ` + "`client-transport-security.cert-file`" + `, write
` + "`cert-file`" + ` in the section ` + "`client-transport-security:`" + `.
[deploy/dolmen.yaml](../deploy/dolmen.yaml) lists the keys with their defaults. It omits the settings that have no
effect, and the old settings of etcd 3.5 and 3.6.

"Dolmen only" marks the settings that etcd does not have.

Flags, variables and the file accept values in the same forms:

| type | forms |
|---|---|
| duration | ` + "`1h30m`, `10s`, `100ms`, `2 days`" +
	`. A plain number below 1,000,000 means seconds. A larger number means nanoseconds, as ` +
	`in etcd's configuration files. So 5 and 5000000000 both mean 5 seconds. |
| size | bytes, or ` + "`512K`, `64M`, `64Mi`, `1.5GiB`, `2gb`" + `. All units are powers of 1024. |
| number | a whole number. If the setting counts milliseconds or seconds, you can also give a duration, as in ` +
	"`--election-timeout=2s`" + `. |
| true or false | also ` + "`yes`, `no`, `on`, `off`, `1`, `0`" + `; on the command line ` +
	"`--pre-vote=false` or `--pre-vote false`" + ` |
| list | comma-separated values. The file also accepts a YAML list. ` +
	"For `initial-cluster` and `feature-gates`, it also accepts a map of `name: value`." + ` |
| URLs | a list. You can omit the scheme, as in ` + "`10.0.0.1:2379`" +
	`. Dolmen then uses https if certificates are configured, and http otherwise. |

Dolmen strips spaces and one pair of quotes from around a value, so ` + "`NAME=\"value\"`" +
	` works in a Docker environment file. Passwords are used unchanged.

systemd and Docker treat a comment at the end of an environment variable (` + "`  # text`" + `) as part of the value.
What Dolmen does with the comment depends on the setting:

| the setting takes | what Dolmen does |
|---|---|
| a number, a duration, a boolean, URLs, or one of a fixed set of choices | It drops the comment and logs a warning. |
| a path, and the flag's name ends in ` + "`-dir` or `-file`" +
	` | If an existing file or directory has the comment in its name, Dolmen keeps the comment. ` +
	`Otherwise it drops the comment and logs a warning. |
| free text, such as a name, a token or ` + "`--initial-cluster`" + ` | It keeps the comment as part of the value. |

In the file, put quotes around text that looks like a number or a boolean. Without quotes, YAML may change the text.
For example, it reads 0123 as an octal number, so the value becomes 83.

The column "while running" says when a change in the configuration file takes effect:

* **yes**: a few seconds after the change, and at once on SIGHUP.
* *content*: the member reloads the named file when its content changes. Naming another file needs a restart.
* empty: after a restart.

[settings.md](settings.md#changing-settings-while-running) has the details.
`

func renderReference() string {
	var b strings.Builder
	b.WriteString(referenceHead)
	group := ""
	for _, o := range newOptionTable(defaultWith(engines.DescribeAll())).options {
		if o.hidden {
			continue
		}
		if o.group != group {
			group = o.group
			fmt.Fprintf(&b,
				"\n## %s\n\n| flag | type | default | what it does | environment | in the file | while running |\n|---|---|---|---|---|---|---|\n", group)
		}
		variable, _ := variableNames(o.Name)
		if o.Name == "version" {
			variable = ""
		}
		fmt.Fprintf(&b, "| `--%s` | %s | %s | %s | %s | %s | %s |\n", o.Name, kindCell(o), codeSpan(defaultOf(o)),
			o.Usage, codeSpan(variable), keyCell(o), reloadCell(o))
	}
	b.WriteString(
		"\n## Only in the file\n\n| in the file | type | default | what it does | while running |\n|---|---|---|---|---|\n")
	for _, o := range fileOnlyOptions(Default()) {
		fmt.Fprintf(&b, "| `%s` | %s | %s | %s | %s |\n", o.key, kindCell(o), codeSpan(o.DefValue), o.Usage,
			reloadCell(o))
	}
	b.WriteString(
		"\n## Feature gates\n\nSet these gates with `--feature-gates`, as in `A=true,B=false`. Each gate accepts " +
			"both values, but `LeaseCheckpointPersist=true` needs `LeaseCheckpoint=true`. If a gate has no " +
			"effect in Dolmen, the last column says why.\n\n" +
			"| gate | stage | default | no effect, because |\n|---|---|---|---|\n")
	for _, gate := range KnownGates() {
		fmt.Fprintf(&b, "| `%s` | %s | `%t` | %s |\n", gate.Name, strings.ToLower(gate.Stage), gate.Default,
			gate.InertReason)
	}
	writeFormer(&b)
	writeWithoutEffect(&b)
	return b.String()
}

// writeFormer lists the flags of older versions of etcd.
func writeFormer(b *strings.Builder) {
	b.WriteString(
		"\n## Flags of etcd 3.5 and 3.6\n\netcd 3.7 removed these flags. Dolmen still accepts them as flags, " +
			"as variables and in the file, and logs their replacements.\n\n" +
			"If you set both an old flag and its replacement, the result depends on where you set the old flag:\n\n" +
			"* On the command line: the member refuses to start.\n" +
			"* In a variable or in the file: the member ignores the old flag and logs a warning.\n\n" +
			"| flag | now |\n|---|---|\n")
	for _, f := range formerFlags() {
		now := codeSpan(f.replacement())
		switch {
		case f.refusal != "" && f.off != "":
			now = f.refusal + ". A member without data refuses to start unless this flag is unset or `" + f.off + "`."
		case f.refusal != "":
			now = f.refusal + ". A member without data refuses to start unless this flag is unset or empty."
		case f.inertReason != "":
			now = "no effect: " + f.inertReason
		case now == "":
			now = "no effect"
		}
		fmt.Fprintf(b, "| `--%s` | %s |\n", f.name, now)
	}
}

// writeWithoutEffect lists what etcd has an option for and Dolmen has not. TestEtcdsOptions in
// tests/integration reads it.
func writeWithoutEffect(b *strings.Builder) {
	var names []string
	for _, o := range newOptionTable(Default()).options {
		if strings.HasPrefix(o.Usage, "No effect") && !strings.HasSuffix(o.Usage, "Dolmen only.") {
			names = append(names, codeSpan("--"+o.Name))
		}
	}
	for _, gate := range KnownGates() {
		if gate.InertReason != "" {
			names = append(names, codeSpan(gate.Name))
		}
	}
	fmt.Fprintf(b,
		"\n## Options of etcd without effect\n\nDolmen accepts these options, but they change nothing. The "+
			"tables above say why. Dolmen still refuses invalid values, with two exceptions. "+
			"`--backend-bbolt-freelist-type` accepts any value, and so does the key `v2-deprecation` in the "+
			"file.\n\n")
	for _, name := range names {
		fmt.Fprintf(b, "* %s\n", name)
	}
}

// keyCell shows the key in the file only if it is not the flag's name.
func keyCell(o *option) string {
	switch o.key {
	case o.Name:
		return ""
	case "":
		return "none"
	}
	return codeSpan(o.key)
}

func codeSpan(text string) string {
	if text == "" {
		return ""
	}
	return "`" + text + "`"
}

func defaultOf(o *option) string {
	if o.helpDefault != "" {
		return o.helpDefault
	}
	return o.DefValue
}

func reloadCell(o *option) string {
	switch {
	case o.reloadable:
		return "**yes**"
	case o.filesReloaded:
		return "*content*"
	default:
		return ""
	}
}

func kindCell(o *option) string {
	if one, ok := o.Value.(choiceValue); ok {
		return "`" + strings.Join(one.choices, "`, `") + "`"
	}
	return map[form]string{
		formText:     "text",
		formNumber:   "number",
		formBool:     "true or false",
		formDuration: "duration",
		formList:     "list",
		formWords:    "list",
		formURLs:     "URLs",
		formBytes:    "size",
	}[o.form]
}

//nolint:lll // the text of the sample file
const sampleHead = `# A configuration file with the keys that have an effect, and their defaults: dolmen --config-file dolmen.yaml
#
# To change a setting, remove the # before its name, and before the names of the sections around it. Each key may appear only once.
# With such a file, the member ignores all other flags and the environment. A setting that is marked "Changes while running." follows the
# file; the others need a restart. "dolmen check-config" checks this file.
#
# ` + "`make docs`" + ` writes this file.
`

// renderSample is a configuration file with all that has an effect.
func renderSample() string {
	options := slices.DeleteFunc(append(newOptionTable(defaultWith(engines.DescribeAll())).options,
		fileOnlyOptions(Default())...), func(o *option) bool {
		return o.key == "" || o.hidden || o.inertReason != "" || strings.HasSuffix(o.Usage, "Deprecated.")
	})
	var b strings.Builder
	b.WriteString(sampleHead)
	group, written := "", map[string]bool{}
	for _, o := range options {
		if top, _, nested := strings.Cut(o.key, "."); written[top] && nested {
			continue // with its section
		}
		if o.group != group {
			group = o.group
			fmt.Fprintf(&b, "\n\n# ---- %s ----\n", group)
		}
		top, _, nested := strings.Cut(o.key, ".")
		if !nested {
			writeSetting(&b, o, "")
			continue
		}
		for _, within := range options {
			if strings.HasPrefix(within.key, top+".") {
				writeSections(&b, within.key, written)
				writeSetting(&b, within, strings.Repeat("  ", strings.Count(within.key, ".")))
			}
		}
	}
	return b.String()
}

// writeSections begins the sections of a key that have not begun yet.
func writeSections(b *strings.Builder, key string, written map[string]bool) {
	parts := strings.Split(key, ".")
	for depth := range len(parts) - 1 {
		if path := strings.Join(parts[:depth+1], "."); !written[path] {
			written[path] = true
			fmt.Fprintf(b, "\n%s#%s:\n", strings.Repeat("  ", depth), parts[depth])
		}
	}
}

func writeSetting(b *strings.Builder, o *option, indent string) {
	text := o.Usage
	if o.helpDefault != "" {
		text += " The default is " + o.helpDefault + "."
	}
	if o.reloadable {
		text += " Changes while running."
	}
	b.WriteByte('\n')
	line := indent + "#"
	for word := range strings.FieldsSeq(text) {
		if len(line)+len(word) > 110 {
			b.WriteString(line + "\n")
			line = indent + "#"
		}
		line += " " + word
	}
	fmt.Fprintf(b, "%s\n%s#%s: %s\n", line, indent, lastSegment(o.key), fileDefault(o))
}

// fileDefault is the default as the file has it.
func fileDefault(o *option) string {
	switch o.form {
	case formText, formURLs, formWords:
		text, err := yaml.Marshal(o.DefValue)
		if err != nil {
			panic(err)
		}
		return strings.TrimSpace(string(text))
	case formList:
		return "[" + strings.ReplaceAll(o.DefValue, ",", ", ") + "]"
	default:
		return o.DefValue
	}
}
