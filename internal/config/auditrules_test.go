package config

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAdviceOnAuditRules(t *testing.T) {
	for rule, want := range map[string]string{
		"":                 "",
		"/a b/it's/=all":   "",
		"/a=all/=write":    "",
		"/a=all=write":     "",
		"/配置/=all":         "",
		"/secrets/*=all":   "write /secrets/=all",
		"/secrets/.*=all":  "write /secrets/=all",
		"app.**=all":       "write app.=all",
		"/*/events/=none":  "write /NAME/events/=none, with one rule for each NAME",
		"*=all":            "set --audit-level=all",
		`"/a/"=all`:        "write /a/=all",
		"“/a/*”=all":       "write /a/=all",
		"/a/ =all":         "write /a/=all",
		"/a/=none，/b/=all": "write /a/=none,/b/=all",
		"/a/、 /b/=all":     "write /a/=all,/b/=all",
		"*=auth；/b/=all":   "write /b/=all, and set --audit-level=auth for all other keys",
	} {
		if want != "" {
			want = "Instead of " + rule + ", " + want
		}
		require.Equal(t, want, adviseOnAuditRule(rule))
	}
}
