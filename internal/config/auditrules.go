package config

import (
	"cmp"
	"fmt"
	"regexp"
	"strings"
	"unicode"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/base/display"
)

// checkAuditRules returns ErrUnprotected for a rule that would probably match no key.
func (c *Config) checkAuditRules() error {
	for _, rule := range c.Audit.Rules {
		if advice := adviseOnAuditRule(rule); advice != "" {
			return fmt.Errorf("%w: --audit-rules takes wildcards, quotes and spaces in a prefix literally. %s",
				ErrUnprotected, advice)
		}
	}
	return nil
}

// adviseOnAuditRule returns what to write instead of an entry of --audit-rules that is probably
// not meant literally. It returns "" for other entries.
//
// A prefix is suspect if it has a wildcard or the separators of a Chinese or Japanese keyboard, or
// if quotes or spaces surround it. A shorter prefix covers keys that do have these.
func adviseOnAuditRule(rule string) string {
	at := strings.LastIndexByte(rule, '=')
	if at <= 0 {
		return ""
	}
	prefixes, lastLevel := rule[:at], rule[at+1:]
	ownLevel := regexp.MustCompile(`[=＝](none|auth|write|all)$`)
	lastWildcard := regexp.MustCompile(`(?:(/)\.)?\*+$`) // as in /a/*, /a/** and /a/.*

	var meant []string
	var remark string
	parts := strings.FieldsFunc(prefixes, func(r rune) bool { return strings.ContainsRune("，、；", r) })
	for i, prefix := range parts {
		prefix, level := trimDecoration(prefix), lastLevel
		if found := ownLevel.FindStringSubmatch(prefix); found != nil && i < len(parts)-1 {
			prefix, level = trimDecoration(strings.TrimSuffix(prefix, found[0])), found[1]
		}

		// A prefix covers what a wildcard at its end would. Cutting it at an earlier wildcard would
		// cover far more keys, which a rule with a low level would then hide.
		prefix = lastWildcard.ReplaceAllString(prefix, "$1")
		if strings.Contains(prefix, "*") {
			prefix, remark = strings.ReplaceAll(prefix, "*", "NAME"), ", with one rule for each NAME"
		}

		if prefix == "" {
			remark = cmp.Or(remark, ", and set --audit-level="+level+" for all other keys")
			continue
		}
		meant = append(meant, prefix+"="+level)
	}

	switch corrected := strings.Join(meant, ","); corrected {
	case rule:
		return ""
	case "":
		return display.ReplaceUnprintable(fmt.Sprintf("Instead of %s, set --audit-level=%s", rule, lastLevel))
	default:
		return display.ReplaceUnprintable(fmt.Sprintf("Instead of %s, write %s%s", rule, corrected, remark))
	}
}

// trimDecoration removes the quotes, spaces and invisible characters around a text.
func trimDecoration(text string) string {
	return strings.TrimFunc(text, func(r rune) bool {
		return r == '`' || unicode.In(r, unicode.Quotation_Mark, unicode.White_Space, unicode.Cf)
	})
}

// completeAuditLevel turns the audit log on if the operator has named its output but no level.
func (c *Config) completeAuditLevel(given map[string]bool) {
	c.Audit.IsLevelGiven, c.Audit.IsPathGiven = given["audit-level"], given["audit-log"]
	if given["audit-log"] && c.Audit.Path != "" && !given["audit-level"] {
		c.Audit.Level = audit.LevelNames()[audit.Write]
	}
}

// IsOn reports whether valid settings record any request.
func (a *Audit) IsOn() bool {
	rules, err := audit.ParseRules(a.Level, a.Rules)
	return err == nil && !rules.Off()
}
