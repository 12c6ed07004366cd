package operator

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// plantedFault is a change of the product's source that breaks one promise.
type plantedFault struct {
	// check must find the fault, with a message that matches the pattern text.
	check, text string

	// The aimed seed is the first one with this set-up. It plays these steps.
	setup setup
	steps string

	// file is below internal/, and has the text old once. In edited, PLANTED is true if this is the
	// fault that the site has chosen.
	file, old, edited string
}

// plantedFaults has a fault for each promise. The set-ups are as small as the faults allow.
var plantedFaults = []plantedFault{{
	// A machine that has run alone keeps its own cluster.
	check: oneCluster, text: "both accept writes",
	setup: setup{formation: byJoin, backup: noBackup, members: 3, ranAlone: true}, steps: "kill",
	file: "server/start/alone.go",
	old:  "if !from.Reopened || from.FirstRun", edited: "if PLANTED || !from.Reopened || from.FirstRun",
}, {
	// A forced start drops the writes that only the archive has.
	check: nothingLost, text: "acknowledged writes are missing",
	setup: setup{formation: byJoin, backup: plainBackup, members: 3}, steps: "lost-majority",
	file: "server/start/forcebackup.go",
	old:  `if s.Config.Backup.To == "" {`, edited: `if PLANTED || s.Config.Backup.To == "" {`,
}, {
	// Status overlooks a member that is down.
	check: trueStatus, text: "requests at .* fail .* but status says",
	setup: setup{formation: byJoin, backup: noBackup, members: 1}, steps: "kill",
	file: "diagnosis/diagnose.go",
	old:  "if !p.isFoundAt(c, m) {", edited: "if (PLANTED && !m.runs()) || !p.isFoundAt(c, m) {",
}, {
	// Status prints a command that does not exist.
	check: goodAdvice, text: "dolmen control",
	setup: setup{formation: byJoin, backup: noBackup, members: 1}, steps: "full-quota",
	file:   "diagnosis/report.go",
	old:    `"{ctl}", "dolmen ctl "`,
	edited: `"{ctl}", map[bool]string{false: "dolmen ctl ", true: "dolmen control "}[PLANTED]`,
}, {
	// A member asks for no client certificate.
	check: equalGuards, text: "serves clients without a certificate",
	setup: setup{formation: byJoin, backup: noBackup, members: 1, tls: true}, steps: "kill",
	file: "server/listeners/listeners.go",
	old:  "store, err := certs.Open(",
	edited: `if PLANTED && role == "client" { t.TrustedCAFile, t.ClientCertAuth = "", false }; ` +
		"store, err := certs.Open(",
}, {
	// A restore leaves no line in the audit log.
	check: fullAudit, text: `0 lines with "event":"restore"`,
	setup: setup{formation: byJoin, backup: noBackup, members: 1, audit: true}, steps: "restore",
	file: "server/auditevents/auditevents.go",
	old:  "if err == nil && r.Time.IsZero() {", edited: "if PLANTED || (err == nil && r.Time.IsZero()) {",
}, {
	// A member refuses some puts after it has applied them.
	check: trueAnswers, text: "refused",
	setup: setup{formation: byJoin, backup: noBackup, members: 1}, steps: "kill",
	file:   "api/etcdapi/write.go",
	old:    "\t\terr = res.Err\n",
	edited: "err = res.Err; if PLANTED && w.req.Put != nil && res.Revision%3 == 0 { err = consensus.ErrBusy }\n",
}, {
	// A forced start raises the revision by only 1.
	check: cleanBreak, text: "is not compacted",
	setup: setup{formation: byJoin, backup: noBackup, members: 3}, steps: "lost-majority",
	file:   "server/start/forcejump.go",
	old:    "if err := d.State.Jump(",
	edited: "if PLANTED { bump = 1 }; if err := d.State.Jump(",
}, {
	// The deletion of a user revokes no certificate.
	check: endedAccess, text: "lost-reused-name-",
	setup: setup{formation: byJoin, backup: noBackup, members: 1, tls: true, clusterKey: true, users: true},
	steps: "withdraw:reused-name",
	file:  "api/etcdapi/auth.go",
	old:   "if !isDeletable ||", edited: "if PLANTED || !isDeletable ||",
}, {
	// Status tolerates one failure too many.
	check: trueClaims, text: "does not serve",
	setup: setup{formation: byJoin, backup: noBackup, members: 3}, steps: "kill",
	file:   "diagnosis/tolerance.go",
	old:    "byID := map[string]*Member{}",
	edited: "if PLANTED { t.Failures++ }; byID := map[string]*Member{}",
}, {
	// check-config accepts what the start refuses.
	check: checkedConfig, text: "check-config has accepted, but the member refuses",
	setup: setup{formation: byJoin, backup: noBackup, members: 1}, steps: "slip:twice/data-dir/one/restart",
	file:   "tools/command/daemon/checkconfig.go",
	old:    "r.Verdict, r.Status = err.Error(), checkStatus(err)",
	edited: "r.Verdict, r.Status = err.Error(), checkStatus(err); if PLANTED { r.Status = 0 }",
}, {
	// Large puts take memory outside the budget.
	check: fairShare, text: "has died within|a quiet client .* is stopped",
	setup: setup{formation: byJoin, backup: noBackup, members: 1}, steps: "burst:request-bytes/below/fast/leader",
	file: "api/etcdapi/write.go",
	old:  "return checkPut(w.req.Put)",
	edited: `if PLANTED && len(w.req.Put.Value) > 1<<20 {
		kept := make([]byte, 128<<20)
		for i := range len(kept) >> 12 { kept[i<<12] = 1 }
		time.AfterFunc(time.Hour, func() { clear(kept) })
	}
	return checkPut(w.req.Put)`,
}, {
	// The scrub overlooks damage in the raft log.
	check: repairedFiles, text: "still has its damaged segment",
	setup: setup{formation: byJoin, backup: noBackup, members: 1}, steps: "damage:running-log",
	file: "server/selfrepair/logscrub.go",
	old:  "case err == nil:\n\t\t\tif s.IsDamaged", edited: "case PLANTED || err == nil:\n\t\t\tif s.IsDamaged",
}, {
	// A prune acts on all clusters in the target.
	check: sparedOther, text: "in production, a state can no longer be restored",
	setup: setup{formation: byJoin, backup: plainBackup, members: 1}, steps: "neighbour:prune/staging",
	file: "tools/command/backup/prune.go",
	old:  "if len(clusters) < 2 {", edited: "if PLANTED || len(clusters) < 2 {",
}}

// plantedMarker is the file of a site that names the check whose fault is switched on. Members and
// commands get no variables from the test.
const plantedMarker = "/mnt/planted"

// markerReader is the file that each package with a fault gets.
const markerReader = `package %s

import "os"

var plantedCheck, _ = os.ReadFile(%q)
`

// plantFaults returns an overlay with all faults, so that one build is enough.
func plantFaults(t *testing.T) harness.Overlay {
	overlay := harness.Overlay{}
	for _, f := range plantedFaults {
		path := filepath.Join(filepath.Dir(harness.ModuleDir()), "internal", f.file)
		if overlay[path] == "" {
			source, err := os.ReadFile(path)
			require.NoError(t, err, "the fault for %s needs another place; change it in plantedFaults", f.check)
			overlay[path] = string(source)
		}
		if n := strings.Count(overlay[path], f.old); n != 1 {
			t.Fatalf("the fault for %s replaces %q, but internal/%s has that text %d times; change it in plantedFaults",
				f.check, f.old, f.file, n)
		}

		isPlanted := fmt.Sprintf("(string(plantedCheck) == %q)", f.check)
		overlay[path] = strings.Replace(overlay[path], f.old, strings.ReplaceAll(f.edited, "PLANTED", isPlanted), 1)
		dir := filepath.Dir(path)
		overlay[filepath.Join(dir, "planted.go")] = fmt.Sprintf(markerReader, filepath.Base(dir), plantedMarker)
	}
	return overlay
}

// TestEachPromiseHasFault notices at once what TestPlantedFaults would notice only in a sweep.
func TestEachPromiseHasFault(t *testing.T) {
	plantFaults(t)

	doc, err := os.ReadFile("doc.go")
	require.NoError(t, err)
	promises := regexp.MustCompile(`(?m)^//  (\d+)\. `).FindAllStringSubmatch(string(doc), -1)
	require.Len(t, plantedFaults, len(promises))
	for i, f := range plantedFaults {
		require.Contains(t, f.check, "check "+promises[i][1]+",")
		require.Contains(t, allSetups(), f.setup, f.check)
	}
}
