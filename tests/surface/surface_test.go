package surface

import (
	"encoding/json"
	"fmt"
	"go/types"
	"io"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"golang.org/x/exp/apidiff"
)

// surface is what users of a version can depend on, by name. The value of a flag is its default,
// and that of a metric is its type. Many have none.
type surface map[string]string

// findLosses returns what is missing in a newer version, or has another value there.
func (s surface) findLosses(newer surface) (losses []string) {
	for _, name := range slices.Sorted(maps.Keys(s)) {
		if value, exists := newer[name]; !exists {
			losses = append(losses, name+": gone")
		} else if value != s[name] {
			losses = append(losses, fmt.Sprintf("%s: %q was %q", name, value, s[name]))
		}
	}
	return losses
}

// findAPILosses returns what is missing in a newer version of a package, or has changed there.
func findAPILosses(old, newer *types.Package) (losses []string) {
	for _, change := range apidiff.Changes(old, newer).Changes {
		if !change.Compatible {
			losses = append(losses, "package "+old.Name()+": "+change.Message)
		}
	}
	return losses
}

// addFlags adds the commands and flags that the program lists with testdata/print_flags.go. It
// returns false if that is no such list.
func (s surface) addFlags(list string) bool {
	for line := range strings.Lines(list) {
		var name, value string
		if _, err := fmt.Sscanf(line, "%q %q", &name, &value); err != nil {
			return false
		}
		s[name] = value
	}
	return list != ""
}

// addJSON adds the fields of the next JSON value, and reports whether there is one.
func (s surface) addJSON(line string, values *json.Decoder) bool {
	var value any
	if values.Decode(&value) != nil {
		return false
	}
	s.addFields(line+" prints $", value)
	return true
}

// memberID matches a key that is the ID of a member, which differs from run to run.
var memberID = regexp.MustCompile(`^[0-9a-f]{10,16}$`)

func (s surface) addFields(name string, value any) {
	kind := fmt.Sprintf("%T", value)
	switch v := value.(type) {
	case nil:
		return
	case map[string]any:
		kind = "object"
		for key, field := range v {
			s.addFields(name+"."+memberID.ReplaceAllString(key, "ID"), field)
		}
	case []any:
		kind = "list"
		for _, element := range v {
			s.addFields(name+"[]", element)
		}
	}
	s[name+" as "+kind] = ""
}

// addMetrics adds the metrics in an answer of /metrics.
func (s surface) addMetrics(answer io.Reader) error {
	parser := expfmt.NewTextParser(model.LegacyValidation)
	families, err := parser.TextToMetricFamilies(answer)
	for name, family := range families {
		s["metric "+name] = family.GetType().String()
		for _, m := range family.GetMetric() {
			for _, label := range m.GetLabel() {
				s["metric "+name+" with label "+label.GetName()] = ""
			}
		}
	}
	return err
}
