//go:build outages

package operator

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

// witness is an acknowledged write, which the archive and the audit log must get.
type witness struct {
	key      string
	revision int64
	written  time.Time
}

// claimAge is the age from which status vouches for a write.
const claimAge = time.Minute

func (o *operator) writeWitness() (w witness) {
	o.await(goodAdvice, func() (err error) {
		w.key, err = o.write(o.contact())
		return err
	})
	w.revision, w.written = o.ledger.dueKeys()[w.key], time.Now()
	return w
}

// checkClaims checks what status claims by exiting with 0. Its witness is that of the last step,
// which the archive usually has by now.
func (o *operator) checkClaims() {
	o.t.Helper()
	if _, isDue := o.ledger.dueKeys()[o.witness.key]; isDue { // a break may have discarded it
		o.checkRecorded(o.witness)
		o.checkNightlyJob()
	}
	o.checkTolerance()
	o.witness = o.writeWitness()
}

// checkRecorded checks that a write gets into the archive and the audit log of the set-up, unless
// status fails.
func (o *operator) checkRecorded(w witness) {
	o.t.Helper()
	err := poll(max(time.Until(w.written.Add(claimAge)), statusPatience), func() error {
		err := errors.Join(o.findInArchive(w), o.findInAuditLog(w))
		if err != nil && o.status().failed {
			return nil
		}
		return err
	})
	if err != nil {
		o.complain(trueClaims, "status exits with 0, but %v", err)
	}
}

// verifyCommand returns the command that restores a state of the archive as a test.
func (o *operator) verifyCommand() string {
	return "DOLMEN_BACKUP_TO=" + archiveDir + "; " + o.withKey(`dolmen backup verify "$DOLMEN_BACKUP_TO"`)
}

// statusAmbiguous is the exit status of a command that asks for a cluster or a timeline.
const statusAmbiguous = 4

func (o *operator) findInArchive(w witness) error {
	if o.backup == noBackup {
		return nil
	}

	// The command may ask for a cluster, then for a timeline, and then offer the first state after
	// the revision. Any choice will do, because each later state has the write too.
	const laterPattern = `(?:before the first state.*|in a gap.* and) (--at="[^"]+")`
	command := fmt.Sprint(o.verifyCommand(), " --at=", w.revision)
	job := o.contact().Peek(command)
	for range 3 {
		offer := cmp.Or(lastMatch(laterPattern, job.Output()), lastMatch(`(--(?:cluster|line)=\S+)`, job.Output()))
		if job.Wait() == nil || offer == "" {
			break
		}
		command += " " + offer
		job = o.contact().Peek(command)
	}
	if job.Wait() != nil {
		return fmt.Errorf("the archive does not restore revision %d, which is %.0f s old: %s", w.revision,
			time.Since(w.written).Seconds(), job.Output())
	}
	return nil
}

func (o *operator) findInAuditLog(w witness) error {
	// Without a path, the audit log goes to the standard output.
	hasWrite := func(m *machine) bool { return strings.Contains(m.AuditLog()+m.Journal(), `"put","key":"`+w.key+`"`) }
	if o.audit && !slices.ContainsFunc(o.machines, hasWrite) {
		return fmt.Errorf("no audit log has the write of %s", w.key)
	}
	return nil
}

// checkNightlyJob checks that a job that verifies the archive needs no flag after any step.
func (o *operator) checkNightlyJob() {
	o.t.Helper()
	if o.backup == noBackup {
		return
	}
	var failure error
	_ = poll(claimAge, func() error {
		job := o.contact().Peek(o.verifyCommand())
		failure = wrap(job.Output(), job.Wait())
		if job.ExitStatus() == statusAmbiguous {
			return nil // waiting does not help
		}
		return failure
	})
	if failure != nil {
		o.complain(trueClaims, "status exits with 0, but `dolmen backup verify` fails: %v", failure)
	}
}

// checkTolerance kills as many voters as status says may fail. The others must go on taking writes.
func (o *operator) checkTolerance() {
	o.t.Helper()
	r := o.status()
	if r.tolerance == 0 {
		return
	}

	var victims []*machine
	for _, i := range o.random.Perm(len(o.members))[:r.tolerance] {
		victims = append(victims, o.members[i])
		o.must(o.members[i], "systemctl crash dolmen")
	}
	if err := poll(patience, func() error { return o.checkServing(without(o.members, victims...)) }); err != nil {
		o.violate(trueClaims, "%v, although status has said: %s", err, r.output)
	}

	o.start(victims...)
	o.awaitServing(victims...)
	o.awaitSilentStatus()
}
