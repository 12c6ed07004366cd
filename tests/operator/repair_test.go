//go:build outages

package operator

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// trouble is what a mishap has done to a machine. The operator acts on it only after
// `dolmen status` has named the member.
type trouble struct {
	// advice is a pattern that the advice of status must match, and cure what the operator then
	// types. Without a cure, the member has lost its data and must be replaced.
	advice, cure string
	// gone says that the machine is lost too, so the new member gets another one.
	gone bool
	// harmless says that the member may catch up in spite of the trouble. Then status need not name
	// it.
	harmless bool
}

// repair checks the damaged cluster, and then repairs one member after the other. A member that can
// be cured comes first, because a replacement needs the other members.
func (o *operator) repair() {
	o.checkDamaged()
	o.checkMayStop()

	for _, lost := range []bool{false, true} {
		for _, m := range slices.Clone(o.members) {
			if m.trouble == nil || lost != (m.trouble.cure == "") {
				continue
			}
			if lost {
				o.replace(m)
			} else {
				o.cure(m)
			}
			o.checkOneCluster()
		}
	}
}

// cure removes the trouble of a member, once status has advised that.
func (o *operator) cure(m *machine) {
	advice := regexp.MustCompile(m.trouble.advice)
	due := o.ledger.newest()
	err := poll(2*statusPatience, func() error {
		if m.trouble.harmless {
			if own, err := m.client.status(); err == nil && own.Header.Revision >= due {
				return nil
			}
		}
		r := o.status()
		problems := r.about(m)
		if len(o.members) == 1 {
			problems = r.problems // a member that does not answer cannot tell its name
		}
		for _, p := range problems {
			if advice.MatchString(p.Advice) {
				o.site.Note("status says: %s. %s", p.Sentence, p.Advice)
				return nil
			}
		}
		return fmt.Errorf("status should advise %q for %s, but says: %v", advice, m.Name, r)
	})
	if err != nil {
		o.complain(goodAdvice, "%v", err)
	}

	m.seen = len(m.Journal())
	o.must(m, m.trouble.cure)
	m.trouble = nil
}

// replacePattern finds the command that replaces a member in a log.
const replacePattern = "`(dolmen cluster replace [^`]*--endpoints[^`]*)`"

// replace replaces a member that has lost its data, with the command that status or the member's
// log prints.
func (o *operator) replace(lost *machine) {
	if o.replaceAfter && o.countTroubled() == 1 && o.chance(2) {
		o.awaitLeaderReplaces(lost)
		if !lost.trouble.gone {
			o.takePreparedPlace(lost)
			return
		}
		// The leader keeps the place for the old address, and the command moves it.
	}
	successor := lost
	if lost.trouble.gone {
		successor = o.newMachine()
	}

	command := o.awaitReplaceAdvice(lost)
	if successor != lost {
		command += " --address=" + successor.Address // as replace-member.md says
	}

	// A wiped member with --join takes its place by itself, so the command may end before it prints
	// how to start one.
	job := o.startReplace(command)
	defer o.site.NoteResult(job)
	if !job.HasEnded() {
		o.startSuccessor(lost, successor, lastMatch(startPattern, job.Stdout()))
	}

	o.awaitSuccess(command, job)
	o.swapMember(lost, successor)
}

// awaitReplaceAdvice returns the command that status or the log prints for a lost member.
func (o *operator) awaitReplaceAdvice(lost *machine) (command string) {
	o.await(goodAdvice, func() error {
		r := o.status()
		for _, p := range r.about(lost) {
			if command = p.Command; strings.Contains(command, "cluster replace") {
				o.site.Note("status says: %s. %s", p.Sentence, p.Advice)
				return nil
			}
		}
		if command = lastMatch(replacePattern, lost.newLines()); command != "" && len(r.about(lost)) > 0 {
			return nil
		}
		return fmt.Errorf("neither status nor the log says how to replace %s; status says: %v", lost.Name, r)
	})
	return command
}

// startReplace starts `dolmen cluster replace`, and waits until it has ended or says how to start
// the new member.
func (o *operator) startReplace(command string) *site.Job {
	job := o.contact().Start(withPassword(command))
	o.await(goodAdvice, func() error {
		if !job.HasEnded() && lastMatch(startPattern, job.Stdout()) == "" {
			return fmt.Errorf("%s does not say how to start the new member:\n%s", command, job.Output())
		}
		return nil
	})
	return job
}

// awaitSuccess waits until a printed command has ended, and checks its exit status.
func (o *operator) awaitSuccess(command string, job *site.Job) {
	o.await(goodAdvice, func() error {
		if !job.HasEnded() {
			return fmt.Errorf("%s does not end:\n%s", command, job.Output())
		}
		return nil
	})
	if err := job.Wait(); err != nil {
		o.violate(goodAdvice, "%s has failed with %v:\n%s", command, err, job.Output())
	}
}

func (o *operator) countTroubled() (n int) {
	for _, m := range o.members {
		if m.trouble != nil {
			n++
		}
	}
	return n
}

// swapMember records that a successor has taken the place of a lost member.
func (o *operator) swapMember(lost, successor *machine) {
	lost.trouble = nil
	if successor != lost {
		o.retire(lost)
		o.members = append(o.members, successor)
	}
	o.awaitServing(successor)
}

// startPattern finds the command with which `dolmen cluster replace` tells to start the new member.
const startPattern = `(?m)^ +dolmen (--.*)\n`

// startSuccessor starts a new member, either with the flags of the lost one or with those that
// `dolmen cluster replace` has printed.
func (o *operator) startSuccessor(lost, successor *machine, flags string) {
	if successor == lost && (o.waitsForPlace(lost) || o.namesTheMembers(readSettings(lost)) && o.chance(2)) {
		o.restartEmpty(lost)
		return
	}

	// install.md says how flags become variables.
	printed := settings{}
	words := o.must(successor, "printf '%s\\n' "+flags)
	for word := range strings.Lines(words) {
		name, value, hasValue := strings.Cut(strings.TrimPrefix(strings.TrimSpace(word), "--"), "=")
		if !hasValue {
			value = "true"
		}
		printed[strings.ToUpper(strings.ReplaceAll(name, "-", "_"))] = value
	}
	o.moveDataAway(successor)
	o.configure(successor, tuning(), printed)
	o.start(successor)
}

// namesTheMembers reports whether settings still lead to the present members. the page allows the
// flags of a lost member only then.
func (o *operator) namesTheMembers(s settings) bool {
	if s["JOIN"] != "" {
		return slices.ContainsFunc(o.members, func(m *machine) bool {
			return slices.Contains(strings.Split(s["JOIN"], ","), m.Address)
		})
	}
	listed := strings.Split(s["INITIAL_CLUSTER"], ",")
	return len(listed) == len(o.members) && !slices.ContainsFunc(o.members, func(m *machine) bool {
		return !slices.Contains(listed, m.memberName()+"="+o.url(m.Address, 2380))
	})
}

// waitsForPlace reports whether a machine takes the place of its lost member by itself: it has
// found its cluster by --join, or systemd restarts it with flags that fit. `dolmen cluster replace`
// says to leave such a machine alone.
func (o *operator) waitsForPlace(m *machine) bool {
	s := readSettings(m)
	fits := s["JOIN"] == "" && s["INITIAL_CLUSTER_STATE"] == "existing" && o.namesTheMembers(s)
	return m.isRunning() && (fits || lastMatch(replacePattern, m.newLines()) != "")
}

// restartEmpty starts a member with its settings and without data, as the manual says.
func (o *operator) restartEmpty(m *machine) {
	if o.waitsForPlace(m) {
		return
	}
	o.moveDataAway(m)
	if readSettings(m)["JOIN"] == "" {
		o.must(m, "echo DOLMEN_INITIAL_CLUSTER_STATE=existing >>"+settingsFile)
	}
	o.start(m)
}

// awaitLeaderReplaces waits until the leader has begun to replace a member, because of
// --replace-after.
func (o *operator) awaitLeaderReplaces(lost *machine) {
	o.site.Note("The leader replaces %s by itself.", lost.Name)
	err := poll(3*patience, func() error {
		r := o.status()
		if slices.ContainsFunc(r.about(lost), func(p problem) bool { return p.Problem == "replacing" }) {
			return nil
		}
		if o.checkServing([]*machine{lost}) == nil {
			return nil // it waited with --join, and has taken its place already
		}
		return fmt.Errorf("the leader does not replace %s; status says: %v", lost.Name, r)
	})
	if err != nil {
		o.violate(goodAdvice, "%v", err)
	}
}

// takePreparedPlace starts a new member on the machine of a lost one, for which the leader has
// prepared a place.
func (o *operator) takePreparedPlace(m *machine) {
	if o.waitsForPlace(m) || o.namesTheMembers(readSettings(m)) {
		o.restartEmpty(m)
	} else {
		o.moveDataAway(m)
		o.configure(m, o.commonSettings(), o.joiningSettings())
		o.start(m)
	}
	o.swapMember(m, m)
}

// joiningSettings returns the settings with which a machine joins the running cluster.
func (o *operator) joiningSettings() settings {
	s := settings{"JOIN": o.contact().Address}
	if !o.tls {
		s["INSECURE"] = "true"
	}
	return s
}

// addMachines adds members on new machines.
func (o *operator) addMachines(n int) {
	var machines []*machine
	for range n {
		machines = append(machines, o.newMachine())
	}
	o.addMembers(machines)
}

// addMembers adds members on machines without data, as members.md says.
func (o *operator) addMembers(machines []*machine) {
	if o.formation == byFlags {
		for _, m := range machines {
			o.addByFlags(m)
		}
		return
	}

	for _, m := range machines {
		o.configure(m, o.commonSettings(), o.joiningSettings())
	}
	o.start(machines...)
	o.followJoinAdvice(machines)
	o.members = append(o.members, machines...)
}

// joinPattern finds the commands that a joining machine asks an administrator to run.
const joinPattern = "`(dolmen ctl [^`]*member (?:add|promote) [^`]*)`"

// followJoinAdvice waits until machines with --join are voters. Meanwhile it runs each command that
// their logs ask for.
func (o *operator) followJoinAdvice(machines []*machine) {
	done := map[string]bool{}
	err := poll(2*patience, func() error {
		for _, m := range machines {
			if command := lastMatch(joinPattern, m.newLines()); command != "" && !done[command] {
				_, err := o.tryChange(command)
				done[command] = err == nil
			}
		}
		return o.checkServing(machines)
	})
	if err != nil {
		o.violate(goodAdvice, "%v; status says: %v", err, o.status())
	}
}

// withPassword answers the question of a command that names a user without a password.
func withPassword(command string) string {
	if strings.Contains(command, "--user=root") {
		return command + " <<<" + rootPassword
	}
	return command
}

// tryChange runs a command that changes the membership. The command may fail for the reasons for
// which the log and the manual say to repeat it later. tryChange then returns an error.
func (o *operator) tryChange(command string) (output string, err error) {
	job := o.contact().Run(withPassword(command))
	output = job.Output()
	if job.Wait() == nil {
		return output, nil
	}
	if !strings.Contains(output, "unhealthy cluster") && !strings.Contains(output, "too many learner members") {
		o.violate(goodAdvice, "%s has failed:\n%s", command, output)
	}
	return output, errors.New(output)
}

// addByFlags adds a member with `member add`, and starts it with the settings that this prints.
func (o *operator) addByFlags(m *machine) {
	var output string
	o.await(goodAdvice, func() (err error) {
		output, err = o.tryChange(fmt.Sprintf("dolmen ctl member add %s --peer-urls=%s", m.Name,
			o.url(m.Address, 2380)))
		return err
	})

	printed := settings{}
	for _, match := range regexp.MustCompile(`(?m)^ETCD_(\w+)="(.*)"$`).FindAllStringSubmatch(output, -1) {
		printed[match[1]] = match[2]
	}
	o.configure(m, o.commonSettings(), o.foundingSettings(m, nil), printed)
	o.start(m)
	o.awaitServing(m)
	o.members = append(o.members, m)
}
