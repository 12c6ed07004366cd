//go:build outages

package operator

import (
	"fmt"
	"strings"
)

// listShare turns the directory of the backups into a share in /etc/fstab, unless it is one. The
// mount point gets the directory above the archive, as from a script that ran too early, so that
// members could write there. Only machines that are created later have the share mounted.
const listShare = `if ! mountpoint -q /mnt/backups; then
	mv /mnt/backups /mnt/share
	install -d -o $MEMBER_USER -g $MEMBER_USER /mnt/backups /mnt/backups/dolmen
	echo '/mnt/share /mnt/backups none bind,nofail 0 0' >>/etc/fstab
	mount /mnt/backups
fi`

// mountPattern finds the command that mounts a share.
const mountPattern = "`(mount [^`]*)`"

// unmountShare starts all machines before the share of the backup is mounted. Machines with --join
// have usually lost their disks too.
func (o *operator) unmountShare() {
	point := o.saveBackup(o.pickMember())
	for _, m := range o.members {
		o.must(m, "systemctl crash dolmen\n! mountpoint -q /mnt/backups || umount /mnt/backups")
	}
	o.site.Must(listShare)

	if o.formation == byFlags || o.chance(4) {
		o.start(o.members...)
		o.awaitServing(o.members...)
		o.mountShare(func() string {
			if p := o.status().find("backup-fails"); p != nil {
				job := o.contact().Run(withPassword(p.Command))
				return job.Output()
			}
			return ""
		})
		return
	}

	o.stopReplica() // the machines would wait for the cluster that it still knows
	o.correctFoundingSettings()
	for _, m := range o.members {
		o.must(m, "rm -rf "+dataDir)
		m.trouble = &trouble{}
	}
	o.start(o.members...)
	o.mountShare(o.readWaitingLogs)
	o.await(goodAdvice, o.findRestoreAdvice)
	o.restoreAll(point)
}

// findRestoreAdvice returns an error unless a member without data says how to restore the archive.
func (o *operator) findRestoreAdvice() error {
	if logs := o.readWaitingLogs(); !strings.Contains(logs, "dolmen snapshot restore") {
		return fmt.Errorf("the archive is there, but no log says how to restore:\n%s", logs)
	}
	return nil
}

// readWaitingLogs returns the new lines of all members, which must not have founded a cluster.
func (o *operator) readWaitingLogs() (logs string) {
	for _, m := range o.members {
		logs += m.newLines()
	}
	if strings.Contains(logs, readyLine) {
		o.violate(nothingLost, "the machines have founded an empty cluster; status says: %v", o.status())
	}
	return logs
}

// mountShare waits until readAdvice returns a command that mounts the share, and types it on all
// members.
func (o *operator) mountShare(readAdvice func() string) {
	var command string
	o.await(goodAdvice, func() error {
		advice := readAdvice()
		if command = lastMatch(mountPattern, advice); command == "" {
			return fmt.Errorf("the share is not mounted, but the advice is: %q", advice)
		}
		return nil
	})
	for _, m := range o.members {
		o.must(m, command)
	}
}
