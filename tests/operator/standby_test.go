//go:build outages

package operator

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
)

// runSecondSite adds a standby, and takes both sites through their mishaps and take-overs in a
// random order. o.members are always those of the primary.
func (o *operator) runSecondSite() {
	o.removeReplica() // the standby takes its place as a door
	o.replica = false
	o.temporary = settings{"MAX_LEARNERS": readSettings(o.contact())["MAX_LEARNERS"]}
	if o.users { // this site must be able to follow too
		for _, m := range o.members {
			o.configure(m, readSettings(m), o.standbyLogin())
			o.start(m)
			o.awaitServing(m)
		}
	}

	type event struct {
		name   string
		action func()
	}
	events := []event{
		{"the standby is lost", o.loseStandby}, {"a partition", o.partitionSites},
		{"a planned switch", o.switchSites}, {"the primary is lost and returns", o.losePrimary},
		{"a drill", o.drill},
	}
	o.random.Shuffle(len(events), func(i, j int) { events[i], events[j] = events[j], events[i] })

	for _, e := range append([]event{{"a new standby", o.addStandby}}, events...) {
		began := time.Now()
		o.site.Note("-- %s, at %s", e.name, began.UTC().Format(time.TimeOnly))
		o.step = stepSecondSite + ":" + step(strings.ReplaceAll(e.name, " ", "-"))
		e.action()
		o.checkBothSites()
		o.t.Logf("  %s: %.0f s, %d and %d members", e.name, time.Since(began).Seconds(), len(o.members), len(o.standby))
	}
}

func (o *operator) standbyLogin() settings {
	if !o.users {
		return nil
	}
	return settings{"STANDBY_USER": "root:" + rootPassword}
}

// addStandby founds a standby on one or three new machines. It has the settings of the primary,
// including the target of the backup.
func (o *operator) addStandby() {
	var source []string
	for _, m := range o.members {
		source = append(source, m.Address+":2379")
	}

	o.standby = nil
	for range 1 + 2*o.random.IntN(2) {
		o.standby = append(o.standby, o.newMachine())
	}
	for _, m := range o.standby {
		o.configure(m, o.commonSettings(), o.foundingSettings(m, o.standby), o.standbyLogin(),
			settings{"STANDBY_OF": strings.Join(source, ",")})
	}
	o.start(o.standby...)
}

// atStandby runs an action for which the other site is the cluster.
func (o *operator) atStandby(action func()) {
	o.members, o.standby = o.standby, o.members
	action()
	o.members, o.standby = o.standby, o.members
}

// checkBothSites checks that both sites are healthy and have all data, and that only the primary
// accepts writes.
func (o *operator) checkBothSites() {
	o.atStandby(func() {
		o.awaitSilentStatus()
		o.checkData()
		o.checkGuards()
	})
	keys, _ := o.probe(o.standby)
	for m := range keys {
		o.violate(oneCluster, "%s accepts writes, although its site is the standby", m.Name)
	}

	o.tendDoors()
	o.checkRepaired()
	o.resumeClients()
	o.checkHistory()
	o.checkWithdrawn()
	if o.backup != noBackup {
		o.saveBackup(o.contact())
	}
}

// followAdvice types the command that status prints for a problem, and returns its output.
func (o *operator) followAdvice(key, inCommand string) string {
	return o.must(o.contact(), withPassword(o.awaitProblem(key, inCommand).Command))
}

// loseStandby destroys the standby, and founds another one.
func (o *operator) loseStandby() {
	for _, m := range o.standby {
		o.retire(m)
	}
	o.writeMany(o.contact(), 20)
	o.followAdvice("standby-lost", "cluster forget")
	o.awaitSilentStatus()
	o.addStandby()
}

// cutLine drops all packets between the sites, until the returned function is called. Clients still
// reach both.
func (o *operator) cutLine() (mend func()) {
	near, far := o.members, o.standby
	change := func(verb string) {
		for _, m := range near {
			var commands []string
			for _, other := range far {
				commands = append(commands, "ip route "+verb+" blackhole "+other.Address)
			}
			o.must(m, strings.Join(commands, "\n"))
		}
	}
	change("add")
	return func() { change("delete") }
}

// partitionSites cuts the line until both sites report it. Sometimes the primary compacts the
// revisions that the standby lacks.
func (o *operator) partitionSites() {
	mend := o.cutLine()
	o.writeMany(o.contact(), 20)
	if o.chance(2) {
		o.compact(o.contact())
	}

	o.atStandby(func() {
		o.requireAdvice("status", o.awaitProblem("source-silent", "").Advice, "network.*catches up by itself")
	})
	o.awaitProblem("standby-lost", "")
	o.checkDamaged()
	mend()
}

// switchSites first tries the command for a disaster, which must lead to that for a switch.
func (o *operator) switchSites() {
	m := o.standby[o.random.IntN(len(o.standby))]
	job := m.Run("dolmen cluster take-over --accept-data-loss")
	if job.Wait() == nil {
		o.violate(oneCluster, "the standby has taken over beside a working primary:\n%s", job.Output())
	}
	o.requireAdvice("take-over", job.Output(), "leave out --accept-data-loss")

	o.must(m, "dolmen cluster take-over")
	o.recordTakeOver()
}

// recordTakeOver records that the standby has become the primary.
func (o *operator) recordTakeOver() {
	o.members, o.standby = o.standby, o.members
	for _, m := range o.members {
		o.expectLine(m, auditedTakeOver)
	}
	o.await(goodAdvice, func() (err error) {
		o.audited.members, err = o.listMembers()
		return err
	})
}

// losePrimary lets the standby take over without the last writes. The old site is sometimes only cut
// off, and goes on accepting writes. It then returns, and becomes the standby.
func (o *operator) losePrimary() {
	mend := o.cutLine()
	o.writeMany(o.contact(), 20)
	o.endEpoch()
	hasCrashed := o.chance(2)
	if hasCrashed {
		for _, m := range o.members {
			o.must(m, "systemctl crash dolmen")
		}
	}

	var output string
	o.atStandby(func() { output = o.followAdvice("source-silent", "--accept-data-loss") })
	fork, forkErr := strconv.ParseInt(lastMatch(`changes after revision (\d+) are lost`, output), 10, 64)
	jump, jumpErr := strconv.ParseInt(lastMatch(`jumped from \d+ to (\d+)`, output), 10, 64)
	if errors.Join(forkErr, jumpErr) != nil {
		o.violate(nothingLost, "take-over does not say which revisions are lost:\n%s", output)
	}
	o.history.announced = fork
	o.recordTakeOver()
	o.awaitServing(o.members...)
	o.awaitProblem("old-site-silent", "")

	// The command has said that the old site accepts writes until it is fenced.
	mend()
	if hasCrashed {
		o.start(o.standby...)
	}
	if o.chance(2) {
		output = o.followAdvice("old-site-fenced", "lost-writes")
	} else {
		o.atStandby(func() { output = o.followAdvice("site-fenced", "lost-writes") })
	}

	o.ledger.writing.Lock() // the last answers of the old site must be in the ledger
	lost := o.ledger.excuseLossBetween(fork, jump)
	o.ledger.writing.Unlock()
	require.NotEmpty(o.t, lost)
	for _, key := range lost {
		if !strings.Contains(output, " "+key+" ") {
			o.violate(nothingLost, "only the old site has %s, but it is not listed:\n%s", key, output)
		}
	}
}

// drill makes the standby writable, and lets an epoch of its own run there. Meanwhile the primary
// gets writes, and withdraws an access. A watch stays open at the standby throughout.
func (o *operator) drill() {
	m, tenant := o.standby[0], o.admitAny()
	o.endEpoch()
	o.spare(o.standby, true) // they would acknowledge writes that the end of the drill discards
	o.must(m, "dolmen cluster take-over --drill")

	d := o.history.doors[standbyDoor]
	o.checkSuccessor(d)
	rehearsal := o.newEpoch(m)
	rehearsal.AddClients(d.Door)
	defer rehearsal.End()
	for i := range 10 { // the ledger must not get these keys
		o.await(goodAdvice, func() error {
			_, err := m.client.put(fmt.Sprint(loadPrefix, "drill/", i), nil)
			return err
		})
	}

	o.writeMany(o.contact(), 20)
	if tenant != nil {
		o.withdraw(tenant)
	}
	o.checkEpoch(rehearsal, d)
	o.reportAll(trueAnswers, rehearsal.End())
	o.must(m, "dolmen cluster follow")
	o.atStandby(o.awaitSilentStatus)
	o.spare(o.standby, false)
}
