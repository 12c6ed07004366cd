//go:build outages

package operator

import (
	"fmt"
	"strings"
)

// awaitProblem waits until status reports a problem with a command that contains a text.
func (o *operator) awaitProblem(key, inCommand string) (found *problem) {
	o.await(goodAdvice, func() error {
		r := o.status()
		if found = r.find(key); found == nil || !strings.Contains(found.Command, inCommand) {
			return fmt.Errorf("status should report %s with %q, but says: %v", key, inCommand, r)
		}
		return nil
	})
	o.site.Note("status says: %s. %s", found.Sentence, found.Advice)
	return found
}

// forceTooEarly sets --force-new-cluster while the other members still run. The member refuses, and
// its supervisor restarts it with the same flags.
func (o *operator) forceTooEarly() {
	o.needThree()
	chosen := o.pickMember()
	others := without(o.members, chosen)
	o.start(chosen) // it may still run with the flag of an earlier step
	o.awaitServing(chosen)

	o.must(chosen, "echo DOLMEN_FORCE_NEW_CLUSTER=true >>"+settingsFile)
	o.start(chosen)
	o.awaitServing(chosen)
	o.checkOneCluster()
	o.requireAdvice(chosen.Name+"'s log", chosen.newLines(), "--force-new-cluster[^\"]* was refused")
	o.awaitProblem("force-refused", "rm ")

	// The chosen member gets all writes, so none may be lost.
	func() {
		o.ledger.writing.Lock()
		defer o.ledger.writing.Unlock()
		o.writeMany(chosen, 1)
		for _, m := range others {
			o.must(m, "systemctl crash dolmen")
			m.trouble = &trouble{}
		}
	}()

	o.breakCluster()

	// To the member, this looks like a forgotten flag during a partition.
	o.start(chosen)
	command := o.awaitProblem("quorum-lost", "rm ").Command
	if !strings.Contains(chosen.newLines(), "`"+command+"`") {
		o.complain(goodAdvice, "the log of %s lacks the command %s", chosen.Name, command)
	}
	o.must(chosen, command)
	o.expectLine(chosen, auditedForce)
	o.members = []*machine{chosen}
	o.awaitServing(chosen)
	o.announceForcedState(chosen)
	o.checkData()

	o.must(chosen, "sed -i /FORCE_NEW_CLUSTER/d "+settingsFile)
	o.start(chosen)
	o.awaitServing(chosen)
	for _, m := range others {
		o.retire(m)
	}
}
