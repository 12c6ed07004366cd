//go:build outages

package operator

import (
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// grow adds two members. A cluster of five first loses two.
func (o *operator) grow() {
	if len(o.members) == 5 {
		o.shrink()
		o.checkRepaired()
	}
	o.addMachines(2)
}

// shrink removes two members with one command, typed on the machine of one of them or of another
// member.
func (o *operator) shrink() {
	o.needThree()
	order := o.random.Perm(len(o.members))
	first, second := o.members[order[0]], o.members[order[1]]
	place := []*machine{first, o.members[order[2]]}[o.random.IntN(2)]
	o.must(place, "dolmen cluster remove "+first.memberName()+" "+second.memberName())

	for _, m := range []*machine{first, second} {
		o.awaitRemoved(m)
		o.retire(m)
	}
}

// awaitRemoved waits until a removed member has stopped by itself.
func (o *operator) awaitRemoved(m *machine) {
	o.await(goodAdvice, func() error {
		if m.isRunning() {
			return errors.New(m.Name + " still runs after its removal")
		}
		return nil
	})
}

// readd removes a member and adds it again, as start scripts for etcd do. With etcd's flags, the
// member keeps its old directory.
func (o *operator) readd() {
	o.needThree()
	m := slices.MinFunc(o.members, func(a, b *machine) int { return strings.Compare(a.Name, b.Name) })
	name := m.memberName()
	o.members = without(o.members, m)
	o.must(o.contact(), "dolmen cluster remove "+name)
	o.awaitRemoved(m)

	if o.formation != byFlags {
		o.moveDataAway(m)
	}
	o.addMembers([]*machine{m})
}

// moveMember turns a machine off for good, and replaces its member by one on a new machine.
func (o *operator) moveMember() {
	o.needThree()
	o.strike(func(m *machine) {
		o.must(m, "systemctl stop dolmen")
		m.trouble = &trouble{gone: true}
	})
}

// renewCertificates replaces the certificates of all running members, as the manual says.
func (o *operator) renewCertificates() {
	for _, m := range o.members {
		old, err := o.readSerialNumber(m)
		if err != nil {
			o.violate(goodAdvice, "%v", err)
		}

		o.issueCertificate(m)
		o.await(goodAdvice, func() error {
			serial, err := o.readSerialNumber(m)
			if err == nil && serial == old {
				err = errors.New(m.Name + " still has its old certificate")
			}
			return err
		})
	}
}

// readSerialNumber returns the serial number of the certificate that a member shows to clients.
func (o *operator) readSerialNumber(m *machine) (string, error) {
	dialer := &tls.Dialer{Config: o.clientTLS(operatorCertificate)}
	conn, err := dialer.DialContext(o.t.Context(), "tcp", m.Address+":2379")
	if err != nil {
		return "", err
	}
	defer conn.Close()
	return conn.(*tls.Conn).ConnectionState().PeerCertificates[0].SerialNumber.String(), nil
}

// upgrade takes all members back to the released version, and then upgrades them, as operations.md
// says.
func (o *operator) upgrade() {
	o.site.Must("add_program previous " + site.Quote(*previousFlag))
	for _, version := range []string{"previous", "current"} {
		leader := o.findLeader()
		for _, m := range append(without(o.servers(), leader), leader) {
			o.site.Must("install_program " + m.Name + " " + version)
			if version == "current" && m != o.readReplica {
				o.askMayStop(m)
			}
			o.start(m)
			o.await(goodAdvice, func() error {
				if job := m.Peek("dolmen ctl endpoint health --cluster"); job.Wait() != nil {
					return errors.New(job.Output())
				}
				return nil
			})
			o.checkDamaged()
		}
		o.checkData()
	}
}

// askMayStop waits until a member may be stopped, or accepts the outage of a single member.
func (o *operator) askMayStop(m *machine) {
	command := "dolmen cluster may-stop --wait=1m"
	if len(o.members) == 1 {
		command += "; [ $? = 3 ]"
	}
	o.must(m, command)
}

// undo deletes keys by mistake, and brings them back with the command of undo.md.
func (o *operator) undo() {
	m := o.pickMember()
	if o.backup != noBackup {
		o.saveBackup(m) // a new archive has no state yet
	}
	color := o.newName("color")
	o.must(m, "dolmen ctl put /app/color "+color+"\ndolmen ctl put /app/size large")
	want := o.readApp(m)

	// Members record times once a second.
	o.must(m, "sleep 2")
	before := time.Now().UTC().Format(time.RFC3339)
	o.must(m, "sleep 2\ndolmen ctl del --prefix /app/")

	command := strings.Replace(o.readBlocks("undo.md", "Keys were deleted")[0], "14:03", before, 1) + " --yes"
	if o.backup == noBackup {
		command = strings.Replace(command, `--backup "$DOLMEN_BACKUP_TO" `, "", 1)
	} else {
		// Only the archive has the keys after this compaction.
		o.compact(m)
		o.saveBackup(m)
		o.must(m, o.withKey(o.readBlocks("archive.md", "First load the settings")[0]))
	}
	o.must(m, o.withKey(command))

	if got := o.readApp(m); !maps.Equal(got, want) {
		o.violate(nothingLost, "undo has brought back %v instead of %v", got, want)
	}
}

// readApp returns the keys of undo with their values.
func (o *operator) readApp(m *machine) (values map[string]string) {
	o.await(goodAdvice, func() (err error) {
		values, err = readValues(m, "/app/")
		return err
	})
	return values
}

// readValues returns the keys with a prefix at a member, with their values.
func readValues(m *machine, prefix string) (map[string]string, error) {
	r, err := m.client.list(prefix, false)
	values := map[string]string{}
	for _, kv := range r.GetKvs() {
		values[string(kv.Key)] = string(kv.Value)
	}
	return values, err
}

// rollback is a restore of an earlier state.
type rollback struct {
	point backupPoint
	// tenant has lost its access after that state. It is nil if the set-up cannot withdraw access.
	tenant *tenant
}

// restoreEarlierState returns a running cluster to an earlier state. If the step is repeated, it
// restores the same state, often with the same point ID.
func (o *operator) restoreEarlierState() {
	m, r := o.pickMember(), &o.lastRestore
	if !o.isRepeated() {
		*r = o.prepareRollback(m, o.admitAny())
	}
	hasArchive := o.backup != noBackup
	if hasArchive {
		o.saveBackup(m) // so that the archive knows what has happened since
	}

	// Without an archive, nothing can notice a used ID.
	if id := o.restoreAll(r.point); hasArchive && !o.chance(4) {
		r.point.id = id
	}

	// recover.md says to repeat changes of users. A snapshot file cannot know of a revocation
	// either.
	if t := r.tenant; t != nil && (!t.outlastsRestore || !hasArchive) {
		o.must(m, t.withdrawal)
	}
}

// prepareRollback saves a state, and then lets writes follow it, and the withdrawal of a tenant's
// access unless the tenant is nil.
func (o *operator) prepareRollback(m *machine, t *tenant) (r rollback) {
	r.tenant = t
	if o.backup != noBackup {
		o.saveBackup(m) // a new timeline has no state yet
		o.writeMany(m, 1)
	}
	r.point = o.saveBackup(m)
	if r.point.file == "" {
		r.point.at = fmt.Sprint(r.point.revision)
	}

	if r.tenant != nil {
		o.withdraw(r.tenant)
	}
	o.writeMany(m, 20)
	return r
}
