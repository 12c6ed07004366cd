//go:build outages

package operator

import (
	"errors"
	"fmt"
	"slices"
	"strings"
)

// checkMayStop stops a member of which status says that it may be stopped, if there is one. The
// others must go on taking writes. The member then starts again.
func (o *operator) checkMayStop() {
	o.t.Helper()
	r := o.status()
	allowed := slices.DeleteFunc(slices.Clone(o.members), func(m *machine) bool {
		isLost := m.trouble != nil && m.trouble.cure == "" // it would not start again
		return isLost || !slices.Contains(r.mayStop, m.memberName())
	})
	if len(allowed) == 0 {
		return
	}

	m := allowed[o.random.IntN(len(allowed))]
	o.site.Note("status says that %v may be stopped.", r.mayStop)
	o.must(m, []string{"systemctl stop dolmen", "systemctl crash dolmen"}[o.random.IntN(2)])
	others := without(o.members, m)
	err := poll(statusPatience, func() error {
		if keys, _ := o.probe(others); len(keys) == 0 {
			return errors.New("no member takes writes")
		}
		return nil
	})
	if err != nil {
		o.violate(trueStatus, "%v without %s, although status has said: %s", err, m.Name, r.output)
	}

	o.start(m)
	if m.trouble == nil {
		o.awaitServing(m)
	}
}

// findLeader returns the member that leads.
func (o *operator) findLeader() (leader *machine) {
	o.await(goodAdvice, func() error {
		for _, m := range o.members {
			if status, err := m.client.status(); err == nil && status.Leader == status.Header.MemberId {
				leader = m
				return nil
			}
		}
		return errors.New("no member leads")
	})
	return leader
}

// pickFollowers returns the leader and two other members.
func (o *operator) pickFollowers() (leader, first, second *machine) {
	o.needThree()
	leader = o.findLeader()
	followers := without(o.members, leader)
	order := o.random.Perm(len(followers))
	return leader, followers[order[0]], followers[order[1]]
}

// requireNeeded checks that a cluster of three says that it cannot lose its leader.
func (o *operator) requireNeeded(leader *machine) {
	if len(o.members) > 3 {
		return
	}
	if r := o.status(); slices.Contains(r.mayStop, leader.memberName()) {
		o.complain(trueStatus, "the cluster needs %s, but status says: %s", leader.Name, r.output)
	}
	if job := leader.Run("dolmen cluster may-stop"); job.Wait() == nil {
		o.complain(trueStatus, "the cluster needs %s, but may-stop says: %s", leader.Name, job.Output())
	}
}

// cutLink separates two followers, which both still reach the leader.
func (o *operator) cutLink() {
	leader, first, second := o.pickFollowers()
	rules := func(verb string) string {
		return fmt.Sprintf("ip rule %[1]s to %[2]s %[3]s\nip rule %[1]s to %[2]s %[4]s", verb, second.Address,
			incomingRule, outgoingRule)
	}
	o.must(first, rules("add"))

	// If an election made one of the two the leader, the other one would not serve.
	o.wantedLeader = leader
	defer func() { o.wantedLeader = nil }()

	found := o.awaitProblem("link-cut", "")
	o.requireAdvice("status", found.Sentence, first.memberName())
	o.requireAdvice("status", found.Sentence, second.memberName())
	o.requireAdvice("status", found.Advice, "firewall")
	o.requireNeeded(leader)
	o.checkDamaged()
	o.checkMayStop()
	o.must(first, rules("delete"))
}

// swapFiles exchanges the files with a pattern in a directory of two machines.
func (o *operator) swapFiles(a, b *machine, dir, pattern string) {
	fromA, fromB := o.newName("swapped"), o.newName("swapped")
	o.must(a, fmt.Sprintf("mkdir %s && mv %s/%s %[1]s", fromA, dir, pattern))
	o.must(b, fmt.Sprintf("mkdir %s && mv %s/%s %[1]s && mv %[4]s/* %[2]s", fromB, dir, pattern, fromA))
	o.must(a, fmt.Sprintf("mv %s/* %s", fromB, dir))
}

// swapVolumes attaches the volumes of two members to each other's machines.
func (o *operator) swapVolumes() {
	_, first, second := o.pickFollowers()
	o.must(first, "systemctl stop dolmen")
	o.must(second, "systemctl stop dolmen")
	o.swapFiles(first, second, "/var/lib/dolmen", "*")
	if o.audit { // a log continues the chain that its data directory knows
		o.swapFiles(first, second, "/var/log/dolmen", "audit*")
		o.audited.logs[first], o.audited.logs[second] = o.audited.logs[second], o.audited.logs[first]
	}
	o.start(first, second)

	// The command is complete once both members have noticed their new addresses.
	var command string
	o.await(goodAdvice, func() error {
		// A member that lags cannot tell the cluster its new client URL.
		r := o.status()
		if found := r.find("swapped"); found != nil && strings.Contains(found.Advice, "addresses of all machines") {
			r = parseReport(o.contact().Peek(o.statusCommandFor(o.members)))
		}
		if found := r.find("swapped"); found != nil && strings.Count(found.Command, "member update") == 3 {
			command = found.Command
			return nil
		}
		return fmt.Errorf("status should say how to store the swapped addresses, but says: %v", r)
	})
	o.requireNeeded(o.findLeader())
	o.checkOneCluster()

	o.must(o.findLeader(), command)
	for _, m := range []*machine{first, second} {
		o.start(m)
		o.awaitServing(m)
	}
}

// deleteDirectory deletes the data directory of one running member, or of all.
func (o *operator) deleteDirectory() {
	if len(o.members) > 1 && o.chance(2) {
		m := o.pickMember()
		o.must(m, "rm -rf "+dataDir)
		m.trouble = &trouble{}
		o.requireAdvice("status", o.awaitProblem("files-gone", "cluster replace").Advice, "stop the member")
		o.writeMany(o.contact(), 20)
		o.checkDamaged()
		o.checkMayStop()

		o.must(m, "systemctl stop dolmen")
		o.repair()
		return
	}

	for _, m := range o.members {
		o.must(m, "rm -rf "+dataDir)
		m.trouble = &trouble{}
	}
	o.must(o.contact(), "sleep 0.02") // a member looks at its log file at most every 10 ms
	if keys, _ := o.probe(o.members); len(keys) > 0 {
		o.violate(nothingLost, "%d members acknowledge writes without a data directory", len(keys))
	}

	var found *problem
	o.await(goodAdvice, func() error {
		r := o.status()
		if found = r.find("last-copy"); found == nil || len(r.mayStop) > 0 {
			return fmt.Errorf("status should advise a snapshot, and no stop, but says: %s", r.output)
		}
		return nil
	})
	for _, m := range o.members {
		o.await(goodAdvice, func() error {
			if !strings.Contains(m.newLines(), "save a snapshot now, do not restart") {
				return errors.New("the log of " + m.Name + " does not warn of a restart")
			}
			return nil
		})
	}

	// The snapshot must have every write that was ever acknowledged. The command fails if the member
	// cannot confirm that, and keeps the file.
	file := lastMatch(`(rescued-\S+\.db)\s`, o.must(o.contact(), found.Command+" || true; ls rescued-*.db"))
	point := backupPoint{file: o.newName("saved") + ".db", at: "latest", revision: o.ledger.newest()}
	o.must(o.contact(), "mv "+file+" "+point.file)
	o.restoreAll(point)
}
