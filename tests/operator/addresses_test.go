//go:build outages

package operator

import (
	"fmt"
	"regexp"
	"strings"
)

// changeAddresses gives the machines of all members new addresses. The operator corrects settings
// and certificates, and then follows status.
func (o *operator) changeAddresses() {
	o.removeReplica() // its machine would keep calling the old addresses
	for _, m := range o.members {
		o.must(m, "systemctl crash dolmen")
		m.trouble = &trouble{}
	}
	renamed := map[string]string{}
	for _, m := range o.members {
		old := m.Address
		o.renumber(m)
		renamed[old] = m.Address
	}
	for _, m := range o.members {
		for old, address := range renamed {
			o.must(m, fmt.Sprintf(`sed -i 's/%s\b/%s/g' %s`, regexp.QuoteMeta(old), address, settingsFile))
		}
	}
	o.start(o.members...)

	if len(o.members) == 1 {
		o.moveOnlyMember(o.members[0])
	} else {
		o.moveAllMembers(renamed)
	}

	for _, m := range o.members {
		m.trouble = nil
	}
	o.awaitServing(o.members...)
	o.await(goodAdvice, func() error {
		if job := o.contact().Peek("dolmen ctl endpoint health --cluster"); job.Wait() != nil {
			return fmt.Errorf("the members should advertise their new client URLs:\n%s", job.Output())
		}
		return nil
	})
}

// renumber gives a machine a new address, with certificates and a client for it.
func (o *operator) renumber(m *machine) {
	o.ledger.writing.Lock() // the machine's writer uses its client
	defer o.ledger.writing.Unlock()

	m.Renumber()
	if o.hasOwnCA() {
		o.issueCertificate(m)
	}
	m.client.close()
	m.client = o.dial(m, m.client.login)
}

// moveOnlyMember follows the note of status about a member that is its own majority.
func (o *operator) moveOnlyMember(m *machine) {
	var command string
	o.await(goodAdvice, func() error {
		r := o.status()
		if command = lastMatch(`"(dolmen ctl [^"]*member update [^"]*)"`, r.output); command == "" {
			return fmt.Errorf("status should say how to store the new address, but says: %s", r.output)
		}
		return nil
	})
	o.must(m, withPassword(command))
	o.start(m)
}

// moveAllMembers runs the command of status on each machine. renamed has the new addresses by the
// old ones.
func (o *operator) moveAllMembers(renamed map[string]string) {
	var found *problem
	for old, address := range renamed {
		found = o.awaitProblem("new-addresses", o.url(address, 2380))
		o.requireAdvice("status", found.Sentence, regexp.QuoteMeta(o.url(old, 2380)))
	}
	if r := o.status(); strings.Contains(r.String(), "firewall") {
		o.complain(trueStatus, "status blames a firewall: %v", r)
	}

	for _, m := range o.members {
		o.requireAdvice(m.Name+"'s log", m.newLines(), "new address.*stored-peer-urls.*--new-peer-urls")
		o.must(m, found.Command)
	}
	o.awaitServing(o.members...)
	o.await(goodAdvice, o.compareVoters)

	// One member keeps the flag, as if the operator had forgotten it.
	for _, m := range o.members[1:] {
		o.must(m, "sed -i /NEW_PEER_URLS/d "+settingsFile)
	}
	o.start(o.members...)
}
