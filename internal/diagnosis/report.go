package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// Caller says how an operator has reached a cluster. Suggested commands reach it in the same way.
type Caller struct {
	Endpoints     []string
	Flags         string // for TLS and the user, quoted for a shell
	StatusCommand string // "dolmen status" with these endpoints and flags
	User          string
	LoginFailed   bool
}

// UserFlag returns the flag for a user, quoted for a shell. The command then asks for the
// password.
func UserFlag(name string) string { return " --user=" + display.ShellLine(name) }

// Report is what a Caller is told about a cluster.
type Report struct {
	Cluster *Cluster
	// Tolerance is the result of Cluster.Tolerance.
	Tolerance *Tolerance
	Problems  []Reported           // those to solve first come first
	Prefixes  *protocol.PrefixPage // nil if members tell none
	// IsTenant is true if AdaptToTenant has found that the user is no administrator.
	IsTenant bool
	// Unchecked has the members that run, but were not asked in full. AdaptToMember sets it.
	Unchecked []*Member

	statusCommand string // as in Caller
}

// Reported is a problem of the cluster whose placeholders are filled in.
type Reported struct {
	Problem  string `json:"problem"`
	Severity string `json:"severity"`
	Member   string `json:"member"` // empty if the whole cluster has the problem
	Sentence string `json:"sentence"`
	Advice   string `json:"advice"`
	Command  string `json:"command"`
	Page     string `json:"page"`
	// IfLostAdvice and IfLost are as in Text.
	IfLostAdvice string `json:"advice_if_lost,omitempty"`
	IfLost       string `json:"command_if_lost,omitempty"`
	// FirstCommand is set only by ForScripts.
	FirstCommand string `json:"first_command,omitempty"`
	// Settings are those that the member needs to agree with the others.
	Settings []Setting `json:"settings,omitempty"`

	problem *Problem // nil if only an audience has the problem
	subject *Member  // the one that Member names, or nil

	// Sentence consists of claim and reason, see withReason.
	claim, reason string

	adviceAtMember string // as in Text
	isFirstTry     bool   // as in Text
}

// ForScripts returns the problems for the output in JSON. People see first how to start a stopped
// member. Scripts rely on Command to replace it, or to be "dolmen status" if that is impossible. So
// the start moves to FirstCommand.
func (r *Report) ForScripts() []Reported {
	all := slices.Clone(r.Problems)
	for i := range all {
		p := &all[i]
		if p.isFirstTry {
			p.FirstCommand, p.Command = p.Command, r.statusCommand
		}
		if p.IfLost != "" {
			p.Advice, p.Command = p.Advice+". "+p.IfLostAdvice, p.IfLost
		}
	}
	return all
}

// Headline returns the sentence with a capital letter.
func (p *Reported) Headline() string { return strings.ToUpper(p.Sentence[:1]) + p.Sentence[1:] }

// Report describes what is wrong with a cluster. It fills in the placeholders, so the commands are
// ready to run. A problem without a command of its own gets "dolmen status".
func (c *Caller) Report(cluster *Cluster) *Report {
	printable := display.ReplaceUnprintable

	all := []Reported{}
	for _, f := range cluster.Diagnose() {
		// A finding always has a member, even if the problem is one of the whole cluster.
		m := f.Member

		// Values in sentences only have to be printable. In commands, they are quoted for a shell.
		inSentence := c.placeholders(cluster, f, printable)
		inCommand := c.placeholders(cluster, f, func(word string) string { return display.ShellLine(word) })
		claim, reason := inSentence.Replace(f.Sentence), printable(f.reason)
		r := Reported{
			Problem:  f.Key,
			Severity: f.Severity,
			Page:     f.Page,
			Sentence: withReason(claim, reason),
			Advice:   inSentence.Replace(f.Advice),
			Command:  cmp.Or(inCommand.Replace(f.Command), c.StatusCommand),

			IfLostAdvice: f.IfLostAdvice,
			IfLost:       inCommand.Replace(f.IfLost),
			Settings:     f.settings,

			problem:        f.problem,
			claim:          claim,
			reason:         reason,
			adviceAtMember: f.adviceAtMember,
			isFirstTry:     f.isFirstTry,
		}
		if !f.problem.OfCluster {
			r.Member, r.subject = cmp.Or(m.Name, m.ID), m
		}
		all = append(all, r)
	}
	return &Report{
		Cluster: cluster, Tolerance: cluster.Tolerance(), Problems: all, Prefixes: cluster.Prefixes(),
		statusCommand: c.StatusCommand,
	}
}

// withReason returns a sentence in which the reason, if there is one, follows in parentheses.
func withReason(claim, reason string) string {
	if reason == "" {
		return claim
	}
	return claim + " (" + reason + ")"
}

// placeholders returns a replacer that fills in the placeholders of a finding.
// [Problem] says what each placeholder means. There is one exception: if the operator's
// user is no administrator, {flags} may name root instead, see flagsForCommands.
//
// quote escapes the inserted names and addresses: for a shell in a command, and for a terminal in a
// sentence.
func (c *Caller) placeholders(
	cluster *Cluster, f Finding, quote func(string) string,
) *strings.Replacer {
	m := f.Member
	busiestClient := m.page().Top.MostFrequentClient().Name

	flags, addedUserFlag := c.flagsForCommands(cluster)
	contact := cmp.Or(cluster.Contact(), &Member{}) // an empty member if none answers
	access := "--endpoints=" + quote(chooseGRPCAddress(cluster, contact)) + flags + addedUserFlag
	siteAccess := access
	if f.site.Cluster != "" {
		siteAccess = "--endpoints=" + quote(strings.Join(f.site.Endpoints, ",")) + flags + addedUserFlag
	}
	move, _ := m.Move()
	force, _ := m.UsedForce()

	return strings.NewReplacer(
		"{member}", m.noun()+" "+quote(m.Label()),
		"{name}", quote(cmp.Or(m.Name, m.ID)),
		"{unit}", quote(m.settings[protocol.SystemdUnit]),
		"{id}", quote(m.ID),
		"{url}", quote(m.Address),
		"{endpoints}", quote(strings.Join(c.Endpoints, ",")),
		"{advertised}", quote(strings.Join(m.Listed.GetClientURLs(), ",")),
		"{peer}", quote(cmp.Or(strings.Join(m.Listed.GetPeerURLs(), ","), "its peer URL")),
		"{missing}", quote(NameMembers(cluster.Missing())),
		"{settings}", describeCorrections(cluster.Corrections(m)),
		"{file}", quote(cmp.Or(m.CertificateFile, "the file of its --cert-file")),
		"{new-peer}", quote(move.URL),
		"{obstacle}", quote(strings.ReplaceAll(move.Obstacle, "\n", "; ")),
		"{moves}", quote(cluster.DescribeMoves()),
		"{new-peer-urls}", quote(cluster.NewPeerURLs().Line()),
		"{updates}", cluster.describeUpdates("dolmen ctl "+access, quote),
		"{record}", quote(force.Record),
		"{left}", countDays(m.CertificateDays),
		"{client}", "client "+quote(busiestClient),
		"{revision}", fmt.Sprintf("%.0f", contact.Metrics.Value("etcd_debugging_mvcc_current_revision")),
		"{access}", access,
		"{site}", siteAccess,
		"{site-endpoints}", quote(strings.Join(f.site.Endpoints, ",")),
		"{site-id}", quote(f.site.Cluster),
		"{ctl}", "dolmen ctl "+access,
		"{flags}", flags,
		"{user}", addedUserFlag,
	)
}

// flagsForCommands returns the access flags for the commands that the report suggests. If members
// have withheld something from the operator, these commands name the user root: in addedUserFlag if
// the operator has named no user, and otherwise in flags, in place of the operator's user.
func (c *Caller) flagsForCommands(cluster *Cluster) (flags, addedUserFlag string) {
	switch {
	case !cluster.NeedsUser():
		return c.Flags, ""
	case c.User == "":
		return c.Flags, UserFlag("root")
	case c.LoginFailed: // the user may still be an administrator
		return c.Flags, ""
	}
	// The user is valid, but is no administrator. If c.Flags has the user, it is the last flag.
	withoutUser := strings.TrimSuffix(c.Flags, UserFlag(c.User))
	return withoutUser + UserFlag("root"), ""
}

// chooseGRPCAddress returns the address for commands that need gRPC. That is usually the address
// of contact. If contact has served no read, its URL may serve only HTTP pages, so a member of the
// same cluster that has served one is preferred.
func chooseGRPCAddress(cluster *Cluster, contact *Member) string {
	if contact.Serves {
		return contact.Address
	}
	for _, other := range slices.Backward(cluster.Members) {
		if other.Serves && !other.IsForeign {
			return other.Address
		}
	}
	return contact.Address
}

// noun returns what a sentence calls the member.
func (m *Member) noun() string {
	if m.IsReplica() {
		return string(ReplicaRole)
	}
	return "member"
}

// describeCorrections says how to give a member some settings, as a part of a sentence.
func describeCorrections(settings []Setting) string {
	var edits, steps []string
	for _, s := range settings {
		switch {
		case s.Manual != "": // the setting has no flag
			steps = append(steps, s.Manual)
		case s.Value == "": // the member needs the default
			edits = append(edits, "remove "+s.Variable)
		default:
			edits = append(edits, "set "+s.Line())
		}
	}
	if len(edits) > 0 {
		steps = slices.Insert(steps, 0,
			strings.Join(edits, " and ")+" in its "+EnvironmentFile+" (or the flags of these names)")
	}
	return strings.Join(steps, ", ")
}

// countDays returns a number of whole days that remain, in words.
func countDays(days Number) string {
	switch days {
	case 0:
		return "less than a day"
	case 1:
		return "1 day"
	}
	return fmt.Sprintf("%.0f days", days)
}

// NeedsUser reports whether members have withheld something from the operator for lack of a user.
func (c *Cluster) NeedsUser() bool {
	return c.isListHidden || c.hidesDifferences() || c.hidesPrefixes() || c.Site != nil && c.Site.IsRedacted
}
