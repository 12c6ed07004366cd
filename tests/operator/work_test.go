//go:build outages

package operator

import (
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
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
		o.await(goodAdvice, func() error {
			if m.isRunning() {
				return errors.New(m.Name + " still runs after its removal")
			}
			return nil
		})
		o.retire(m)
	}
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
	conn, err := (&tls.Dialer{Config: o.clientTLS(true)}).DialContext(o.t.Context(), "tcp", m.Address+":2379")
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
		for _, m := range append(without(o.members, leader), leader) {
			o.site.Must("install_program " + m.Name + " " + version)
			if version == "current" {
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
		o.must(m, fmt.Sprint("dolmen ctl compact ", o.ledger.newest()))
		o.saveBackup(m)
		o.must(m, o.withKey(o.readBlocks("archive.md", "First load the settings")[0]))
	}
	o.must(m, o.withKey(command))

	if got := o.readApp(m); !maps.Equal(got, want) {
		o.violate(nothingLost, "undo has brought back %v instead of %v", got, want)
	}
}

// readApp returns the keys of undo with their values.
func (o *operator) readApp(m *machine) map[string]string {
	values := map[string]string{}
	o.await(goodAdvice, func() error {
		r, err := m.client.list("/app/", false)
		for _, kv := range r.GetKvs() {
			values[string(kv.Key)] = string(kv.Value)
		}
		return err
	})
	return values
}

// restoreEarlierState returns a running cluster to an earlier state. Sometimes the operator does
// that twice, with the same state.
func (o *operator) restoreEarlierState() {
	m := o.pickMember()
	if o.backup != noBackup {
		o.saveBackup(m) // a new timeline has no state yet
		o.writeMany(m, 1)
	}
	point := o.saveBackup(m)
	if point.file == "" {
		point.at = fmt.Sprint(point.revision)
	}
	o.writeMany(m, 20)

	o.restoreAll(point)
	if o.chance(2) {
		o.checkRepaired()
		o.tidyUp()
		o.saveBackup(m) // so that the archive knows of the first restore
		o.restoreAll(point)
	}
}
