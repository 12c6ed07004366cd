//go:build outages

package operator

import (
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// prediction is the verdict of check-config on a start of a machine's member.
type prediction struct {
	verdict
	// isBlind is true if the start also depends on other members or the archive, which check-config
	// does not ask.
	isBlind bool
	// from is the length of the journal before the start.
	from int
}

func (o *operator) predictStart(m *machine) prediction {
	job := m.Peek("systemctl check dolmen")
	hasData := m.Peek("test -e "+dataDir+"/member").Wait() == nil
	isBlind := !hasData || m.trouble != nil || readSettings(m)["FORCE_NEW_CLUSTER"] != ""
	return prediction{verdict: verdict{job.ExitStatus(), job.Output()}, isBlind: isBlind}
}

// refusalPattern matches the end of a member that has not been stopped or killed.
var refusalPattern = regexp.MustCompile(`exited with status (1|2|78)\n`)

// checkStart compares the last start of a member with the verdict of check-config. A member that
// still waits has neither accepted nor refused its settings.
func (o *operator) checkStart(m *machine) {
	o.t.Helper()
	p := m.predicted
	if m.predicted = nil; p == nil {
		return
	}
	runs := strings.Split(m.Journal()[p.from:], "systemd: starting the member")
	if len(runs) < 2 {
		return
	}

	hasServed := strings.Contains(runs[1], readyLine)
	hasRefused := !hasServed && !p.isBlind && refusalPattern.MatchString(runs[1])
	if err := p.compare(hasServed, hasRefused, runs[1]); err != nil {
		o.complain(checkedConfig, "on %s, %v", m.Name, err)
	}
}

// checkStarts is checkStart for all machines.
func (o *operator) checkStarts() {
	o.t.Helper()
	for _, m := range o.machines {
		o.checkStart(m)
	}
}

// slip is a mistake in the settings, and how it reaches the members.
type slip struct {
	kind    string
	setting string // as in dolmen.env
	atAll   bool   // at all voters, and not at one
	reloads bool   // by a reload, and not by a restart
}

// listSlips returns each slip in each setting of a set-up, at one member and at all, by a restart
// and by a reload. The proxy can lose each of its flags for TLS.
func listSlips(s setup) table {
	example, m := &operator{setup: s, recipient: "age1"}, &machine{Machine: &site.Machine{}}
	names := settings{"DATA_DIR": dataDir}
	maps.Copy(names, example.commonSettings())
	maps.Copy(names, example.foundingSettings(m, []*machine{m}))

	rows := table{}
	for name := range names {
		for _, kind := range slipKinds {
			for _, where := range []string{"one", "all"} {
				for _, how := range []string{"restart", "reload"} {
					rows[strings.Join([]string{kind, flagOf(name), where, how}, "/")] = func(o *operator) {
						o.makeSlip(slip{kind, name, where == "all", how == "reload"})
					}
				}
			}
		}
	}

	for i, guard := range s.proxyGuards() {
		flag, _, _ := strings.Cut(strings.TrimPrefix(guard, "--"), "=")
		rows[dropped+"/"+flag+"/proxy/restart"] = func(o *operator) {
			o.runProxy(slices.Delete(o.proxyGuards(), i, i+1))
			_ = poll(requestTimeout, func() error { return o.checkServing([]*machine{o.proxy}) }) // it may refuse
			o.checkGuards()
		}
	}
	return rows
}

// needsFile reports whether the slip can happen only in a configuration file. The unit itself sets
// the variable for the data directory.
func (s slip) needsFile() bool { return s.reloads || s.kind == givenTwice || s.setting == "DATA_DIR" }

// makeSlip lets a slip reach the members that have its setting, checks the cluster, and takes the
// slip back. The members may refuse the slip or report it, but must not hide it.
func (o *operator) makeSlip(s slip) {
	before := map[*machine]settings{}
	var targets []*machine
	for _, m := range o.members {
		if before[m] = readSettings(m); before[m][s.setting] != "" || s.setting == "DATA_DIR" {
			targets = append(targets, m)
		}
	}
	if len(targets) > 0 && !s.atAll {
		targets = targets[o.random.IntN(len(targets)):][:1]
	}

	for _, m := range targets {
		m.nameInFile = m.memberName()
		m.hasAuditGap = m.hasAuditGap || s.setting == "AUDIT_LOG"
		if s.reloads {
			o.writeSettings(m, before[m], slip{reloads: true})
			o.start(m)
			o.awaitServing(m)
		}
	}
	for _, m := range targets {
		// A rolling restart ends at the first member that does not come back.
		if !o.deliver(m, before[m], s) {
			break
		}
	}
	o.checkSlipped()

	for _, m := range targets {
		o.configure(m, before[m])
		m.nameInFile = ""
		o.start(m)
		o.must(m, "rm -rf /var/lib/dolmen/*.etcd") // the default data directory
	}
}

// deliver gives a member settings with a slip, and reports whether it serves afterwards. Only a
// dropped setting can be meant, so check-config or status must name any other slip.
func (o *operator) deliver(m *machine, all settings, s slip) (serves bool) {
	typed := o.writeSettings(m, all, s)
	if s.reloads {
		o.must(m, "systemctl reload dolmen; sleep 1")
		err := poll(statusPatience, func() error {
			if r := o.status(); s.kind != dropped && !strings.Contains(r.output, typed) {
				return fmt.Errorf("%s has reloaded a file with a slip in %s, but status says: %v", m.Name, typed, r)
			}
			return nil
		})
		if err != nil {
			o.complain(checkedConfig, "%v", err)
		}
		return true
	}

	o.start(m)
	if err := m.predicted.requireNotice(s.kind, typed); err != nil {
		o.complain(checkedConfig, "%v", err)
	}
	_ = poll(statusPatience, func() error {
		if serves = o.checkServing([]*machine{m}) == nil; !serves && !refusalPattern.MatchString(m.newLines()) {
			return errors.New("it neither serves nor exits")
		}
		return nil
	})
	return serves
}

// checkSlipped checks a cluster whose members have wrong settings. If status exits with 0, all that
// the set-up has asked for must still work.
func (o *operator) checkSlipped() {
	o.t.Helper()
	o.checkOneCluster()
	o.checkStatus()
	if !o.status().failed && o.checkServing(o.members) == nil {
		o.checkGuards()
		o.checkWithdrawn()
		o.checkRecorded(o.writeWitness())
	}
}

const configFile = "/etc/dolmen/dolmen.yaml"

// writeSettings writes a member's settings with a slip, as variables or as a configuration file. It
// returns the name that has the slip, as the operator has typed it.
func (o *operator) writeSettings(m *machine, all settings, s slip) (typed string) {
	if !s.needsFile() {
		change := settings{s.setting: ""}
		if s.kind == misspelled {
			change[misspell(s.setting)] = all[s.setting]
		}
		o.configure(m, all, change)
		return misspell(s.setting)
	}

	byFlag := map[string]string{"data-dir": dataDir}
	for name, value := range all {
		byFlag[flagOf(name)] = value
	}
	text, typed := readOptions(o.t).writeFile(byFlag, s.kind, flagOf(s.setting))
	o.must(m, fmt.Sprintf("cat >%s.new <<\\END\n%sEND\nmv %[1]s.new %[1]s", configFile, text))
	o.configure(m, settings{"CONFIG_FILE": configFile})
	return typed
}

func flagOf(setting string) string { return strings.ToLower(strings.ReplaceAll(setting, "_", "-")) }
