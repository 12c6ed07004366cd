package diagnosis

import (
	"fmt"
	"slices"
	"strings"
)

// The commands that several problems suggest.
const (
	removeIt      = "{ctl} member remove {id}"
	disarm        = "{ctl} alarm disarm"
	compareHashes = "{ctl} endpoint hashkv --cluster"
	showTop       = "dolmen top --once --endpoints={url}{flags}{user}"
	showAsUser    = "dolmen status --endpoints={endpoints}{flags}{user}"
	showBackup    = "dolmen backup status --endpoints={url}{flags}{user}"

	timestamp = "$(date +%Y%m%d-%H%M%S)" // so that no snapshot is overwritten
)

// The pages of several problems.
const (
	replacePage  = "replace-member.md"
	replicaPage  = "read-replicas.md"
	scalingPage  = "kubernetes.md#scaling"
	standbyPage  = "standby.md"
	backupPage   = "backup.md#archive-every-change"
	outvotedPage = "corruption.md#members-differ-without-an-alarm"
)

const (
	// rejoin is for a read replica, which is never replaced.
	rejoin = "start it with an empty data directory. It then joins again by itself"
	// correctRefusals keeps the advice for an effect of a refused certificate from blaming the
	// network.
	correctRefusals = "Correct the refused peer certificates first"
)

// joinSentences joins the sentences that are not empty.
func joinSentences(all ...string) string {
	return strings.Join(slices.DeleteFunc(all, func(sentence string) bool { return sentence == "" }), ". ")
}

// adviseReplacement returns the advice and the command to replace m. The advice begins with lead.
// "dolmen cluster replace" needs a Dolmen member.
func (c *Cluster) adviseReplacement(m *Member, lead string) (advice, command string) {
	switch {
	case !c.runsOnlyEtcd():
		return lead, "dolmen cluster replace {name} {access}"
	case len(m.Listed.GetPeerURLs()) == 0: // the member could be removed, but not added again
		return lead + ". The command for that needs its peer URL, which only users may see", showAsUser
	}
	return lead + ". Afterwards, start etcd with an empty data directory and the settings that the command prints",
		removeIt + " && {ctl} member add {name} --peer-urls={peer}"
}

// adviseForce returns the advice and the command that make a member obey its --force-new-cluster.
// The advice begins with lead.
func adviseForce(m *Member, lead string) (advice, command string) {
	if force, _ := m.UsedForce(); force.Record == "" {
		return lead + ". The member's log has the command. To see it here, name an administrator with --user", showAsUser
	}
	return lead + ". Then run this command on the machine of {member}. The member exits, and forces the cluster when " +
			"you or its supervisor start it again with the flag. Without a shell, start it once without the flag instead",
		"rm {record}"
}

// adviseOnReduction returns the advice for members whose pods the Helm chart has removed.
func (c *Cluster) adviseOnReduction(r *reduction) string {
	restore := fmt.Sprintf("If replicas was reduced, set it back to %d: the volumes still have all data",
		r.formerReplicas)
	switch {
	case !c.HasQuorum():
		return restore + ". Delete no volume. Otherwise, see why the pods do not run. " +
			"Only if their volumes are lost, restore a backup"
	case c.hasCorruptVoter(): // a removal would be refused
		return restore + ". Otherwise, see why the pod does not run"
	}
	return restore + ". Otherwise, see why the pod does not run. " +
		"To keep the cluster smaller, remove the members of the missing pods"
}

// blameCertificate returns the reason and the advice for a member that the caller distrusts, if the
// caller trusts another member. Otherwise all are empty.
func (c *Cluster) blameCertificate(m *Member) (reason, advice, adviceAtMember string) {
	const (
		copyKey     = "Replace the file of its --cluster-key by a copy of theirs; no restart is needed"
		replaceFile = "Its --cert-file is probably wrong. Replace that file and its key; no restart is needed"
	)
	isTrusted := func(other *Member) bool { return other.Error == "" && strings.HasPrefix(other.Address, "https:") }
	switch {
	case !slices.ContainsFunc(c.own(), isTrusted):
	case m.Error == OtherClusterKey:
		return "it has another cluster key than other members", copyKey, copyKey
	case m.Error == UnknownAuthority:
		return "its certificate is signed by an unknown authority, unlike those of other members",
			replaceFile + ". If the authority is new, add it to the file of --cacert, also at all clients", replaceFile
	}
	return "", "", ""
}

// blameRefusals is the Problem.explain of a problem that a refused peer certificate can cause.
func blameRefusals(c *Cluster, m *Member) Text {
	if c.hasRefusal(m) {
		return Text{Advice: correctRefusals}
	}
	return Text{}
}
