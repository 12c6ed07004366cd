package diagnosis

import "github.com/dolmen-io/dolmen/internal/state/membership"

// UsedForce describes a --force-new-cluster that a running member still has. A restart with the
// same flags ignores it.
type UsedForce struct {
	// Refused is true if the member has stayed in its old cluster, because another one may have
	// run.
	Refused bool `json:"refused"`
	// Record is the file whose removal makes the member obey the flag. Only administrators get it.
	Record string `json:"record,omitempty"`
}

// UsedForce returns the state of the member's --force-new-cluster, and whether it has that flag.
func (m *Member) UsedForce() (UsedForce, bool) {
	if m.Page == nil || m.Page.Force == nil {
		return UsedForce{}, false
	}
	return *m.Page.Force, true
}

// forceProblems returns the problems with flags that are meant for one start.
func forceProblems() []Problem {
	const page = "cluster.md#when-the-majority-is-lost"
	return []Problem{{
		Key: "force-refused", Severity: Warning, Page: page,
		Sentence: "{member} has refused --force-new-cluster because another member may have run, and now ignores the flag",
		Advice: "To keep the old cluster, remove the flag and restart the member. To continue with this member alone, " +
			"which can lose the last writes, first stop all others",
		found: func(_ *Cluster, m *Member) bool {
			force, _ := m.UsedForce()
			return force.Refused
		},
		refine: func(_ *Cluster, m *Member, p *Problem) { addForceCommand(m, p) },
	}, {
		Key: "force-left", Severity: Note, Page: page,
		Sentence: "{member} runs with --force-new-cluster or --accept-data-loss, which are meant for one start",
		Advice:   "Remove them, and restart the member",
		found: func(_ *Cluster, m *Member) bool {
			force, isSet := m.UsedForce()
			return !force.Refused && (isSet || m.Page != nil && m.Page.AcceptsLoss)
		},
	}}
}

// refineQuorumLost adapts the advice if the member is corrupt, or if its restart would ignore
// --force-new-cluster. It adapts the sentence if the silent members could be a working majority.
func refineQuorumLost(c *Cluster, m *Member, p *Problem) {
	if len(c.Missing()) >= membership.Quorum(len(c.Voters())) {
		p.Sentence = "too few members answer here. Either this machine is cut off from a majority that still " +
			"works, or the cluster takes no writes"
	}
	if m.hasOtherData() {
		p.Advice = "Start {missing}, or repair the network between the members. Only if their data is gone for good, " +
			"restore a backup, because the data of {member} is corrupt"
		return
	}
	if _, isSet := m.UsedForce(); !isSet {
		return
	}
	p.Advice = "Start {missing}, or repair the network between the members. Only if their data is gone for good, " +
		"make sure that they stay stopped, and let {member} obey its --force-new-cluster, which can lose the last writes"
	addForceCommand(m, p)
}

// addForceCommand adds the command that makes a member obey its --force-new-cluster.
func addForceCommand(m *Member, p *Problem) {
	if force, _ := m.UsedForce(); force.Record == "" {
		p.Advice += ". The member's log has the command. To see it here, name an administrator with --user"
		p.Command = showAsUser
		return
	}
	p.Advice += ". Then run this command on the machine of {member}. The member exits, and forces the cluster when " +
		"you or its supervisor start it again with the flag. Without a shell, start it once without the flag instead"
	p.Command = "rm {record}"
}
