//go:build chart

package chart

import (
	"fmt"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"sigs.k8s.io/yaml"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// alertCase is an entry of testdata/alerts.yaml, which explains the fields.
type alertCase struct {
	Name, Alert            string
	Fires, Long, OnlyChart bool
	Series                 map[string]string
}

// unit returns the unit of the times in the case.
func (c alertCase) unit() string {
	if c.Long {
		return "h"
	}
	return "m"
}

// seriesName matches the name of a series in a case: the pods, the metric and its own labels.
var seriesName = regexp.MustCompile(`^(\d+|other) (\w+)(?:\{(.*)\})?$`)

// promtoolTest returns the case as a test for promtool. Its series have the labels that the
// ServiceMonitor of the chart gives them.
func (c alertCase) promtoolTest(t *testing.T) object {
	var input []object
	for name, values := range c.Series {
		parts := seriesName.FindStringSubmatch(name)
		require.NotNil(t, parts, name)
		targets := []string{`job="other",namespace="space",instance="10.244.2.1:9090"`}
		if parts[1] != "other" {
			targets = nil
			for _, pod := range strings.Split(parts[1], "") {
				targets = append(targets, `job="dolmen/space/dolmen",namespace="space",service="dolmen-peers",`+
					`endpoint="metrics",container="dolmen",pod="dolmen-`+pod+`",instance="10.244.1.`+pod+`:2381"`)
			}
		}
		for _, labels := range targets {
			input = append(input, object{"series": parts[2] + "{" + labels + "," + parts[3] + "}", "values": values})
		}
	}

	// promtool reports only the query of a failed case, so its name is a comment in there.
	query := fmt.Sprintf(`group(ALERTS{alertname=%q,alertstate="firing"}) # %s`, c.Alert, c.Name)
	expected := []object{}
	if c.Fires {
		expected = append(expected, object{"labels": "{}", "value": 1})
	}
	return object{
		"interval": "1" + c.unit(), "input_series": input,
		"promql_expr_test": []object{{"expr": query, "eval_time": "30" + c.unit(), "exp_samples": expected}},
	}
}

// TestAlerts runs promtool on the rules as a file and as the chart renders them. Each alert needs a
// case in which it fires, and one in which it does not.
func TestAlerts(t *testing.T) {
	t.Parallel()
	var cases []alertCase
	require.NoError(t, yaml.UnmarshalStrict([]byte(readText(t, "testdata/alerts.yaml")), &cases))
	rendered := decodeKind[object](t, mustRender(t, "monitoring: {enabled: true}"), "PrometheusRule")
	ofChart, err := yaml.Marshal(rendered["spec"])
	require.NoError(t, err)

	for _, alert := range regexp.MustCompile(`alert: (\w+)`).FindAllStringSubmatch(string(ofChart), -1) {
		for _, fires := range []bool{true, false} {
			found := slices.ContainsFunc(cases, func(c alertCase) bool {
				return c.Alert == alert[1] && c.Fires == fires
			})
			require.True(t, found, "testdata/alerts.yaml has no case of %s with fires: %v", alert[1], fires)
		}
	}

	// The chart changes only the alerts that have cases of their own for it.
	ofFile := readText(t, root+"deploy/prometheus/dolmen.rules.yml")
	tests := map[[2]string][]object{} // by rules and unit
	for _, c := range cases {
		require.Contains(t, string(ofChart), "alert: "+c.Alert+"\n")
		sources := []string{string(ofChart)}
		differs := slices.ContainsFunc(cases, func(o alertCase) bool { return o.Alert == c.Alert && o.OnlyChart })
		if differs && !c.OnlyChart {
			sources = append(sources, ofFile)
		}
		for _, rules := range sources {
			key := [2]string{rules, c.unit()}
			tests[key] = append(tests[key], c.promtoolTest(t))
		}
	}
	for key, tests := range tests {
		runPromtool(t, key[0], object{"evaluation_interval": "1" + key[1], "tests": tests})
	}
}

// runPromtool runs a file of tests on rules.
func runPromtool(t *testing.T, rules string, file object) {
	dir := t.TempDir()
	file["rule_files"] = []string{servertest.WriteFile(t, dir, "rules.yml", []byte(rules))}
	text, err := yaml.Marshal(file)
	require.NoError(t, err)
	path := servertest.WriteFile(t, dir, "tests.yml", text)
	cmd := exec.CommandContext(t.Context(), program(t, promtool), "test", "rules", path)
	cmd.Env = append(cmd.Environ(), "GOGC=800") // it opens a database for each case
	output, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", output)
}
