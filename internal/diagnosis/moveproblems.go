package diagnosis

import (
	"strings"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const nameUserForMove = "Name a user to see the addresses, and the command that keeps all data"

// moveProblems returns the problems of members with new addresses.
func moveProblems() []Problem {
	const page = "addresses.md"
	return []Problem{{
		Key: "tls-lost", Severity: Critical, Page: "internals/security.md#the-record-of-tls",
		Sentence: "{member} runs without TLS, but the cluster has stored its peer URL {peer}",
		Advice:   "Stop it, and " + membership.RestoreTLSAdvice + ". Its URLs must have https",
		found:    ofMember((*Member).hasLostTLS),
		explain: func(_ *Cluster, m *Member) Text {
			isRescue := m.Serves && protocol.IsLocalURL(m.Page.Move.URL) // as with --force-new-cluster
			return Text{Severity: severityIf(isRescue, Note)}
		},
	}, {
		Key: "new-addresses", Severity: Critical, Page: page, OfCluster: true,
		found:   func(c *Cluster, m *Member) bool { return c.isStranded() && c.hasMoved(m) },
		explain: explainNewAddresses,
	}, {
		Key: "swapped", Severity: Warning, Page: page, OfCluster: true,
		Sentence: "members run at each other's peer URLs, as after their volumes were swapped, " +
			"so the loss of another member can stop writes",
		found:   ofCluster((*Cluster).isSwapped),
		explain: explainSwapped,
	}, {
		Key: "new-address", Severity: Warning, Page: page,
		found: func(c *Cluster, m *Member) bool { return c.hasMoved(m) && !c.isStranded() && !c.isSwapped() },
		explain: func(c *Cluster, m *Member) Text {
			const sentence = "{member} has a new address, but the cluster has stored its old peer URL"
			severity := severityIf(m.Serves && !c.isCutOff(m), Note) // the stored URL may lead to it through NAT
			if move, _ := m.Move(); move.URL == "" {
				return Text{Severity: severity, Sentence: sentence, Advice: nameUserForMove, Command: showAsUser}
			}
			return Text{
				Severity: severity, Sentence: sentence + " {peer}",
				Advice:  "If it is a copy of a member that still exists, stop it. Otherwise, store the new URL and restart it",
				Command: "{ctl} member update {id} --peer-urls={new-peer}",
			}
		},
	}}
}

// explainNewAddresses gives the addresses, or says how to learn those that are missing.
func explainNewAddresses(c *Cluster, m *Member) Text {
	const (
		sentence    = "members have new addresses, but look for each other at their stored peer URLs, so there is no leader"
		findMissing = "Start {missing}, and give the new addresses of all members as --endpoints. "
	)
	move, _ := m.Move()
	switch {
	case move.URL == "":
		return Text{Sentence: sentence, Advice: nameUserForMove, Command: showAsUser}
	case !c.HasQuorum():
		return Text{
			Sentence: sentence + ": {moves}",
			Advice: findMissing + "Only if their data is gone for good, continue with one member " +
				"by --force-new-cluster, or restore a backup",
		}
	}

	obstacle, missing := "", ""
	if move.Obstacle != "" {
		obstacle = "At {member}, the flag has no effect yet: {obstacle}. "
	}
	if len(c.Missing()) > 0 {
		missing = findMissing + "You can also go on without them. "
	}
	return Text{
		Sentence: sentence + ": {moves}",
		Advice: obstacle + missing +
			"Make sure that no member runs or can start at an old address, and that certificates have the new ones. " +
			"Then restart all members with the same --new-peer-urls, which keeps all data. " +
			"Remove the flag once they serve clients. As a variable, the setting is {new-peer-urls}. " +
			"Where dolmen.service runs the member without a configuration file, this command adds it",
		// The unit of a member without a leader is "activating", for which "is-active" fails.
		Command: "systemctl show --property=ActiveState dolmen | grep =activ && " +
			`printf '\n%s\n' {new-peer-urls} >> /etc/dolmen/dolmen.env && systemctl restart --no-block dolmen`,
	}
}

// explainSwapped names the members. It gives no command if the owner of a URL is not known to run
// elsewhere, because that member would lose its address.
func explainSwapped(c *Cluster, _ *Member) Text {
	var places []string
	haveAllMoved := true
	for _, m := range c.own() {
		if owner := c.findOwner(m); owner != nil {
			move, _ := m.Move()
			places = append(places, "member "+m.ID+" runs at "+move.URL+", which is stored for "+owner.ID)
			haveAllMoved = haveAllMoved && c.hasMoved(owner)
		}
	}

	t := Text{reason: strings.Join(places, "; ")}
	if haveAllMoved {
		t.Advice = "Store the addresses at which they run now, which keeps all data. " +
			"Then restart these members, one at a time"
		t.Command = "{updates}"
	} else {
		t.Advice = "Run `dolmen status` with the addresses of all machines as --endpoints, " +
			"because the other member may run elsewhere. If it runs nowhere, stop the member at its address, " +
			"and give that machine its own data directory or volume again"
	}
	return t
}
