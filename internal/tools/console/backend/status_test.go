package backend

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

// TestLastingHarm: the overview shows a repair and a gap among the problems, and other notes below.
func TestLastingHarm(t *testing.T) {
	var notes []diagnosis.Reported
	for _, p := range diagnosis.Problems() {
		if p.Severity == diagnosis.Note {
			notes = append(notes, diagnosis.Reported{Problem: p.Key, Severity: p.Severity, Sentence: p.Key})
		}
	}

	var warnings []string
	for _, p := range convertProblems(notes) {
		if p.Severity == diagnosis.Warning {
			warnings = append(warnings, p.Key)
		}
	}
	require.ElementsMatch(t, []string{"repaired", "recent-gap"}, warnings)
}
