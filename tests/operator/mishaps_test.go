//go:build outages

package operator

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// pickMember returns a member without trouble. It prefers the oldest one, whose settings have
// founded the cluster.
func (o *operator) pickMember() *machine {
	healthy := slices.DeleteFunc(slices.Clone(o.members), func(m *machine) bool { return m.trouble != nil })
	if o.chance(2) {
		return healthy[0]
	}
	return healthy[o.random.IntN(len(healthy))]
}

// strike lets a mishap strike a member, and repairs the cluster. A cluster of five, which survives
// that, sometimes has a second mishap at the same time.
func (o *operator) strike(mishap func(*machine)) {
	mishap(o.pickMember())
	if len(o.members) == 5 && o.chance(2) {
		second := []func(*machine){o.killMember, o.wipeMember}[o.random.IntN(2)]
		second(o.pickMember())
	}
	o.repair()
}

// needThree grows a cluster of one member.
func (o *operator) needThree() {
	if len(o.members) == 1 {
		o.grow()
		o.checkRepaired()
	}
}

func (o *operator) kill() { o.strike(o.killMember) }

func (o *operator) killMember(m *machine) {
	o.must(m, "systemctl crash dolmen")
	m.trouble = &trouble{advice: `(?i)\bstart\b`, cure: "systemctl start dolmen"}
}

func (o *operator) wipe() {
	o.needThree()
	o.strike(o.wipeMember)
}

// wipeMember gives a machine an empty disk. The member then starts again with its settings.
func (o *operator) wipeMember(m *machine) {
	o.must(m, "systemctl crash dolmen; rm -rf "+dataDir)
	m.trouble = &trouble{}
	o.start(m)
}

func (o *operator) fillDisk() {
	o.strike(func(m *machine) {
		m.Run("cat /dev/zero >/var/lib/dolmen/filler") // it fails when the disk is full
		m.trouble = &trouble{advice: `Free some space`, cure: "rm /var/lib/dolmen/filler"}
		o.await(goodAdvice, func() error {
			if o.checkServing([]*machine{m}) == nil && len(o.status().about(m)) == 0 {
				return errors.New(m.Name + " does not notice its full disk")
			}
			return nil
		})
		if len(o.members) > 1 {
			o.writeMany(o.contact(), 20)
		}
		o.checkSnapshot(m)
	})
}

// checkSnapshot checks that a snapshot from a member has all acknowledged writes, unless the
// command fails or warns.
func (o *operator) checkSnapshot(m *machine) {
	due, file := o.ledger.newest(), o.newName("snapshot")+".db"
	save := m.Run("dolmen ctl snapshot save " + file)
	if save.Wait() == nil {
		o.expectLine(m, auditedDownload)
	}
	if save.Wait() != nil || regexp.MustCompile(`(?i)\b(behind|lacks?)\b`).MatchString(save.Output()) {
		return
	}

	var saved struct{ Revision int64 }
	output := o.must(m, "dolmen snapshot status --write-out=json "+file)
	if err := json.Unmarshal([]byte(output), &saved); err != nil || saved.Revision < due {
		o.complain(nothingLost, "revision %d was acknowledged before %s saved this snapshot without a warning: %s",
			due, m.Name, output)
	}
}

// The rules of a firewall for the peer port, as arguments of `ip rule`.
const (
	incomingRule = "sport 2380 blackhole"
	outgoingRule = "dport 2380 blackhole"
)

// firewall cuts a member off from the others, until it has missed so many writes that it needs a
// snapshot. Sometimes only its own peer port stays closed, and sometimes it restarts.
func (o *operator) firewall() {
	o.needThree()
	o.strike(func(m *machine) {
		o.cutOff(m)
		m.trouble = &trouble{advice: `firewall|reach its peer URL`, cure: openFirewall, harmless: true}
		o.writeMany(o.contact(), logEntries)

		if o.chance(2) {
			o.must(m, "ip rule delete "+outgoingRule)
			m.trouble.cure = "ip rule delete " + incomingRule
		}
		if o.chance(3) {
			o.start(m)
		}
	})
}

// openFirewall takes cutOff back.
const openFirewall = "ip rule delete " + incomingRule + "\nip rule delete " + outgoingRule

func (o *operator) cutOff(m *machine) {
	o.must(m, "ip rule add "+incomingRule+"\nip rule add "+outgoingRule)
}

// startStaleCopy starts a member on a copy of its directory that lacks acknowledged writes.
func (o *operator) startStaleCopy() {
	o.needThree()
	o.strike(func(m *machine) {
		o.must(m, "systemctl stop dolmen\ncp -a "+dataDir+" /var/lib/dolmen/copy")
		o.start(m)
		o.writeMany(m, 20)

		m.trouble = &trouble{}
		o.must(m, "systemctl crash dolmen\nrm -r "+dataDir+"\nmv /var/lib/dolmen/copy "+dataDir)
		o.start(m)

		// Only a leader that remembers the member's acknowledgements notices the loss. Otherwise
		// the member catches up.
		o.await(goodAdvice, func() error {
			if strings.Contains(m.newLines(), "systemd: the member exited") {
				o.requireAdvice(m.Name+"'s log", m.newLines(), "lost writes that it had acknowledged")
				if !strings.Contains(m.newLines(), "exited with status 78") {
					o.violate(goodAdvice, "systemd restarts %s, although its data is outdated", m.Name)
				}
				return nil
			}
			err := o.checkServing([]*machine{m})
			if err == nil {
				m.trouble = nil
			}
			return err
		})
	})
}

// changeSettings restarts a member with a setting that differs from those of the others, and makes
// it the leader.
func (o *operator) changeSettings() {
	o.needThree()
	m := o.pickMember()
	before := readSettings(m)

	// The last change that applies to the set-up does the most harm, so it is drawn more often.
	changes := []settings{{"QUOTA_BACKEND_BYTES": fmt.Sprint(2 * quota)}}
	if o.backup != noBackup {
		changes = append(changes, settings{"BACKUP_TO": "file:///mnt/backups/other"})
	}
	if o.hasOwnCA() {
		changes = append(changes, settings{"CLIENT_CERT_AUTH": "false", "TRUSTED_CA_FILE": ""})
	}
	if o.backup == encryptedBackup {
		changes = append(changes, settings{"BACKUP_RECIPIENTS": ""})
	}
	change := changes[min(o.random.IntN(2*len(changes)), len(changes)-1)]

	o.configure(m, before, change)
	o.start(m)
	o.awaitServing(m)
	o.makeLeader(m)
	if o.backup != noBackup && m.Run("dolmen backup now").Wait() == nil { // the member may refuse it
		o.expectLine(m, auditedBackup)
	}

	var advice []string
	for name := range change {
		advice = append(advice, regexp.QuoteMeta("DOLMEN_"+name+"="+before[name]))
	}
	m.trouble = &trouble{advice: strings.Join(advice, "|"), cure: before.writeCommand() + "\nsystemctl restart dolmen"}
	o.repair()
}

// makeLeader moves the leadership to a member.
func (o *operator) makeLeader(m *machine) {
	o.site.Note("%s becomes the leader.", m.Name)
	o.await(goodAdvice, func() error { return o.askToLead(m) })
}

// askToLead returns nil if a member leads. Otherwise it asks the leader to hand over to it.
func (o *operator) askToLead(m *machine) error {
	status, err := m.client.status()
	if err != nil || status.Leader == status.Header.MemberId {
		return err
	}
	for _, leader := range o.members { // all but one refuse it
		_, _ = pb.NewMaintenanceClient(leader.client).MoveLeader(context.Background(),
			&pb.MoveLeaderRequest{TargetID: status.Header.MemberId})
	}
	return errors.New(m.Name + " does not become the leader")
}

// fillQuota overwrites a large value until the quota is used up.
func (o *operator) fillQuota() {
	m := o.pickMember()
	o.checkHistory() // the watchers must keep up, because the repair compacts
	o.site.Note("A client overwrites a value of 1 MiB until the quota is used up.")
	o.await(goodAdvice, func() error {
		for range 2 * quota >> 20 {
			if _, err := m.client.put("large", make([]byte, 1<<20)); errors.Is(rpctypes.Error(err),
				rpctypes.ErrNoSpace) {
				return nil
			}
		}
		return errors.New("the quota has no effect")
	})
	if o.chance(2) {
		status, err := m.client.status()
		if err == nil {
			o.must(m, fmt.Sprint("dolmen ctl compact --physical ", status.Header.Revision))
		}
	}
	o.checkDamaged()

	var found *problem
	o.await(trueStatus, func() error {
		r := o.status()
		if found = r.find("nospace"); found == nil {
			return fmt.Errorf("status should report the quota, but says: %v", r)
		}
		return nil
	})
	o.must(o.contact(), found.Command)
}

// loseMajority destroys the data of most members. The survivors have often been stopped or cut off
// before, so that they lack writes.
func (o *operator) loseMajority() {
	o.needThree()
	var victims []*machine
	for len(victims) <= len(o.members)/2 {
		victims = append(victims, o.pickMember())
		victims[len(victims)-1].trouble = &trouble{}
	}
	survivors := without(o.members, victims...)
	o.stopReplica() // with the most data, it would be the one to continue

	comeBack := []string{"", "systemctl start dolmen", openFirewall}[o.random.IntN(3)]
	for _, m := range survivors {
		switch comeBack {
		case "":
		case openFirewall:
			o.cutOff(m)
		default:
			o.must(m, "systemctl stop dolmen")
		}
	}
	o.writeMany(victims[0], 20)
	var archived backupPoint
	if o.backup != noBackup {
		archived = o.saveBackup(victims[0])
	}

	for _, m := range victims {
		o.must(m, "systemctl crash dolmen")
	}
	for _, m := range victims {
		o.must(m, "rm -rf "+dataDir)
	}
	if comeBack != "" {
		for _, m := range survivors {
			o.must(m, comeBack)
		}
	}
	if o.chance(2) {
		o.start(victims...) // the machines are back, with empty disks
	}

	o.checkDamaged()
	o.continueAlone(survivors, archived)
}

// loseAll destroys the data of all members, and sometimes their machines too. Without an archive,
// the directory of one member is sometimes all that is left.
func (o *operator) loseAll() {
	last := o.pickMember()
	point := o.saveBackup(last)
	o.stopReplica()
	for _, m := range o.members {
		o.must(m, "systemctl crash dolmen")
	}
	if o.backup == noBackup && o.chance(2) {
		dir := o.newName("dead")
		o.must(last, "cp -a "+dataDir+" "+dir)
		point.file = dir + " --skip-hash-check"
	}
	for _, m := range o.members {
		o.must(m, "rm -rf "+dataDir)
		m.trouble = &trouble{}
	}

	// cluster.md says that machines with --join and without a backup would found a new cluster.
	switch {
	case o.chance(3):
		for _, m := range slices.Clone(o.members) {
			o.retire(m)
			successor := o.newMachine()
			successor.trouble = &trouble{}
			o.members = append(o.members, successor)
		}
	case o.backup != noBackup && o.formation == byFlags && o.chance(2):
		// The settings are still those of the first start.
		for _, m := range o.members {
			o.configure(m, o.commonSettings(), o.foundingSettings(m, o.members))
		}
		o.start(o.members...)
		_ = poll(statusPatience, o.findRestoreAdvice) // only the founding of a cluster is a failure
	case o.backup != noBackup || o.formation == byFlags:
		o.start(o.members...)
	}

	o.checkDamaged()
	o.restoreAll(point)
}
