package diagnosis

import (
	"slices"

	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// DiskFaults returns the keys of the problems, other than too few free bytes, that count like a
// full disk. They are the labels of the metric dolmen_disk_fault.
func DiskFaults() []string { return []string{FilesGone, Unwritable, FewInodes} }

// diskFault returns the one of DiskFaults that a member has, or "".
func (m *Member) diskFault() string {
	for _, fault := range DiskFaults() {
		if m.Metrics.Value("dolmen_disk_fault", "fault", fault) > 0 {
			return fault
		}
	}
	return ""
}

// withoutFiles returns the members whose files are gone, other than read replicas.
func (c *Cluster) withoutFiles() []*Member {
	return slices.DeleteFunc(c.withoutReplicas(), func(m *Member) bool { return m.diskFault() != FilesGone })
}

// IsChecked reports whether the member has told whether it has its files.
func (m *Member) IsChecked() bool { return m.Metrics != nil && m.Unread == "" }

// MayHaveLostFiles reports whether a member runs, and is not known to have its files.
func (m *Member) MayHaveLostFiles() bool {
	return m.runs() && !m.IsChecked() || m.diskFault() == FilesGone
}

// NeedsRescue reports whether members run without their files, and no majority of the voters is
// known to have its own.
func (c *Cluster) NeedsRescue() bool {
	voters := c.Voters()
	withFiles := slices.DeleteFunc(slices.Clone(voters), func(m *Member) bool {
		return !m.IsChecked() || m.diskFault() == FilesGone
	})
	return len(c.withoutFiles()) > 0 && len(withFiles) < membership.Quorum(len(voters))
}

// findLastCopy returns the member from which a snapshot must be saved: the most current one that
// answers, with or without files. It returns nil unless the cluster NeedsRescue.
func (c *Cluster) findLastCopy() *Member {
	if !c.NeedsRescue() {
		return nil
	}
	best := c.withoutFiles()[0]
	for _, m := range c.withoutReplicas() {
		if m.Lag < best.Lag {
			best = m
		}
	}
	return best
}

// refineLastCopy names the members without files. It holds back the restore while a voter has not
// been heard, because that one may have its files and later writes.
func refineLastCopy(c *Cluster, _ *Member, p *Problem) {
	p.reason = NameMembers(c.withoutFiles())
	if unheard := slices.DeleteFunc(c.Voters(), (*Member).IsChecked); len(unheard) > 0 {
		p.Advice = saveNow + "Do not restore the snapshot yet: it can lack writes that others have. First start " +
			telemetry.ReplaceUnprintable(NameMembers(unheard)) + ", or find out why there is no answer, " +
			"and run `dolmen status` again. Restore only if that data is gone for good"
	}
}

const saveNow = "Save a snapshot now, do not restart. With authentication, that needs an administrator: " +
	"give the certificate or the --user of one with the role root. " +
	"If the files were only moved or hidden by a mount, put them back. "

// followsFromLostFiles reports whether a problem is only an effect of files that are gone. Its
// advice could make the operator restart the member with the last copy.
func (c *Cluster) followsFromLostFiles(key string, m *Member) bool {
	isAboutWrites := slices.Contains([]string{"quorum-lost", "no-writes", FilesGone}, key)
	isAboutMember := key == NoLeader || key == replicaCutOff || key == "backup-fails"
	return isAboutWrites && c.NeedsRescue() || isAboutMember && m.diskFault() == FilesGone
}

// lostFileProblems returns the problems of members that run without their files.
func lostFileProblems() []Problem {
	const page = "troubleshooting.md#the-data-directory-is-gone"
	return []Problem{{
		Key: "last-copy", Severity: Critical, Page: page, OfCluster: true,
		Sentence: "the files of running members were deleted or replaced, " +
			"so their memory may have the last copy of the data",
		Advice: saveNow + "Otherwise, restore the cluster from that snapshot, " +
			"unless a majority of the members still has its files",
		Command: "dolmen ctl --endpoints={url}{flags}{user} snapshot save rescued-" + timestamp + ".db",
		found:   func(c *Cluster, m *Member) bool { return m == c.findLastCopy() },
		refine:  refineLastCopy,
	}, {
		Key: FilesGone, Severity: Critical, Alert: "DolmenFilesGone", Check: "disk_space", Page: page,
		Sentence: "the files of {member} were deleted or replaced",
		Advice: "Do not restart it before `dolmen status` says that the others have all data. " +
			"If they do not, save a snapshot from this member now",
		Command: replaceIt,
		found:   func(_ *Cluster, m *Member) bool { return m.diskFault() == FilesGone },
		refine: func(_ *Cluster, m *Member, p *Problem) {
			p.Advice = "The other members have all data. If the files were only moved or hidden by a mount, " +
				"put them back. Otherwise, stop the member and replace it"
			if m.Role == "learner" {
				p.Advice = "It has no vote. Remove it, and add it again with an empty directory"
				p.Command = "{ctl} member remove {id}"
			}
		},
	}}
}

// resourceShare is the share of a machine.Resource from which on it is reported. The alert has the
// same threshold.
const resourceShare = 0.9

// resourceProblems returns a problem for each limit of the machine or the process that ends a
// member.
func resourceProblems() (all []Problem) {
	const page = "troubleshooting.md#what-can-run-out"
	for _, r := range []struct{ name, sentence, advice string }{
		{
			machine.SystemMemory, "the machine or container of {member} has little memory left",
			"Stop other programs there, or give it more memory",
		},
		{
			machine.AddressSpace, "{member} has nearly reached the limit of its address space",
			"Remove LimitAS or ulimit -v. Limit its memory with MemoryMax instead",
		},
		{
			machine.Threads, "{member} can start few more threads",
			"Raise TasksMax, the container's limit of processes, or ulimit -u, " +
				"or end other processes that share the limit",
		},
		{
			machine.SystemFiles, "the machine of {member} has opened nearly all files that it may have",
			"Raise the sysctl fs.file-max, or find the program that opens so many",
		},
		{
			machine.FileSize, "the files of {member} may outgrow its limit on the size of a file",
			"Remove LimitFSIZE or ulimit -f",
		},
		{
			machine.CPUTime, "{member} has used nearly all CPU time that it may have",
			"Remove LimitCPU or ulimit -t",
		},
	} {
		all = append(all, Problem{
			Key: "low-" + r.name, Severity: Warning, Page: page, Sentence: r.sentence, Advice: r.advice,
			found: func(_ *Cluster, m *Member) bool {
				return m.Metrics.Value("dolmen_resource_used_ratio", "resource", r.name) > resourceShare
			},
		})
	}
	return append(all, Problem{
		Key: "low-resource", Severity: Warning, Alert: "DolmenResourceLow", Page: page,
		Sentence: "{member} is near a limit of its machine or its process",
		Advice:   "Run `dolmen status`, which names the limit",
	})
}
