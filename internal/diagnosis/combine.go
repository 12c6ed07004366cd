package diagnosis

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// NewCluster combines the answers into one Cluster. If they come from several clusters,
// separateClusters chooses the one that the operator means. Members of the other clusters are added
// at the end of Members, with IsForeign set. Their metrics and alarms do not affect the members of
// the chosen cluster.
func NewCluster(answers []Answer, now time.Time) *Cluster {
	answers = slices.Clone(answers)
	for i := range answers {
		answers[i].complete()
	}
	own, foreign := separateClusters(answers)

	// separateClusters has put the most current answer first, so addListed takes the newest list.
	c := &Cluster{Members: []*Member{}, now: now}
	c.addListed(own)

	// If a member has answered at several addresses, the result depends on the order of its
	// answers. Sort them by address to make that order repeatable.
	slices.SortFunc(own, func(a, b Answer) int { return cmp.Compare(a.Address, b.Address) })
	for _, a := range own {
		c.add(a)
	}

	for _, m := range c.Members {
		m.setRole()
	}
	c.readAlarms()

	// The lag of each member is measured against the highest commit index of any witness.
	highestCommit := unknown
	for _, m := range c.witnesses() {
		commit := m.Metrics.Value("etcd_server_proposals_committed_total")
		if commit > highestCommit || !highestCommit.IsKnown() {
			highestCommit = commit
		}
	}

	for _, m := range c.Members {
		m.connected, m.isUnobserved = c.isConnected(m.ID), c.isUnobserved(m)
		if c.isListHidden && m.isUnobserved {
			m.Listed.IsLearner = true // the metrics do not state the roles of other members
			m.setRole()
		}

		// If the list of members is hidden, the address of a member may be unknown, so that the
		// member was not asked. Only the connections of the other members then show whether it
		// runs.
		if c.isListHidden && m.Address == "" && !m.connected && !m.isUnobserved {
			m.Error = "no other member is connected to it"
		}
		m.settings = c.settingsOf(m)
		m.describe(c, highestCommit, now)
	}
	c.foldSilentAddresses()
	for _, m := range c.Members {
		// A member that is being replaced shares its name with its successor on purpose.
		m.hasNamesake = m.Listed != nil && !c.isReplacing() && slices.ContainsFunc(c.Members, func(o *Member) bool {
			return o != m && o.Listed != nil && o.Name == m.Name
		})
	}
	c.Site = mergeSites(c.Members)
	c.describeDistances()

	for _, a := range foreign {
		c.addForeign(a, now)
	}
	c.wanted = c.findWantedSettings()
	return c
}

// foldSilentAddresses keeps a member that is down from counting twice while the list of members is
// hidden: once by its ID, and once by an endpoint that does not answer. Which address belongs to
// which member is unknown. If there are more such addresses than members, they stay on their own.
func (c *Cluster) foldSilentAddresses() {
	isSilent := func(m *Member) bool { return m.Listed == nil && !m.runs() && !m.hasTLSMismatch() && m.Repair == nil }
	var down []*Member
	var addresses []string
	for _, m := range c.Members {
		if isSilent(m) {
			addresses = append(addresses, m.Address)
		} else if m.Listed != nil && m.Address == "" && !m.runs() {
			down = append(down, m)
		}
	}
	if !c.isListHidden || len(addresses) == 0 || len(addresses) > len(down) {
		return
	}

	c.Members = slices.DeleteFunc(c.Members, isSilent)
	for _, m := range down {
		m.Error += ", and no member answers at " + strings.Join(addresses, " or ")
	}
}

// complete fills in the fields that follow from its status page, its metrics or its list.
func (a *Answer) complete() {
	if a.Page != nil {
		a.ID, a.Cluster, a.Term = a.Page.Member, a.Page.Cluster, a.Page.Term
		// A member that forwards reads does not count as serving. Its clients notice nothing, but a
		// member forwards only if it has a problem, such as a full disk.
		if a.Page.Forwards && a.Serves {
			a.Serves, a.ReadError = false, "it forwards them to another member"
		}
	}
	a.ID = cmp.Or(a.ID, a.Metrics.MemberID())
	a.knownIDs = a.findKnownIDs()

	// Dolmen reports its build on an HTTP page that etcd lacks. If the member has answered, reading
	// the pages did not fail (Unread is empty) and there is still no build, it therefore runs etcd.
	lacksPage := a.Build == "" && a.Error == "" && a.Unread == ""
	if series := a.Metrics["etcd_server_version"].GetMetric(); lacksPage && len(series) > 0 {
		a.Build = "etcd " + labelOf(series[0], "server_version")
	}
}

// addListed adds the members from the first answer that has a list of members. If there are answers
// but none has a list, it sets c.isListHidden. It then takes the IDs and names from the first
// answer whose metrics mention members. Without answers it does nothing.
func (c *Cluster) addListed(answers []Answer) {
	list := slices.Clone(firstList(answers))
	if list == nil && len(answers) > 0 {
		c.isListHidden = true
		for _, a := range answers {
			if list = a.Metrics.members(); list != nil {
				a.markLearners(list)
				break
			}
		}
	}

	// Read replicas come last, in tables and in the search for a problem of the whole cluster.
	isReplica := func(l *pb.Member) bool { return membership.RoleOf(l.GetID(), l.GetIsLearner()) == membership.Replica }
	slices.SortFunc(list, func(a, b *pb.Member) int {
		return cmp.Or(compareBool(isReplica(a), isReplica(b)), cmp.Compare(a.GetName(), b.GetName()),
			cmp.Compare(a.GetID(), b.GetID()))
	})

	// Each member starts with an error, which Cluster.add replaces when it assigns an answer. The
	// error remains if the member has no address to ask, or if its address has answered with the ID
	// of another member.
	for _, l := range list {
		m := &Member{Name: l.GetName(), Listed: l}
		m.ID = types.ID(l.GetID()).String()
		m.Address = strings.Join(l.GetClientURLs(), ",")
		m.Error = "its client URL is unknown"
		if m.Address != "" {
			m.Error = "another member answers there"
		}
		c.Members = append(c.Members, m)
	}
}

// markLearners sets IsLearner in a list from the metrics, if the answer names the voters.
func (a *Answer) markLearners(list []*pb.Member) {
	if a.Page == nil || a.Page.Voters == nil {
		return
	}
	for _, l := range list {
		l.IsLearner = !slices.Contains(a.Page.Voters, types.ID(l.GetID()).String())
	}
}

// add merges an answer into its member in c.Members, or appends a new member if none matches. A
// member gets several answers if it was asked at several addresses.
func (c *Cluster) add(a Answer) {
	// Find the member by the ID in the answer, or by the address if the answer has no ID.
	at := slices.IndexFunc(c.Members, func(m *Member) bool {
		if a.ID != "" {
			return a.ID == m.ID
		}
		return slices.Contains(m.Listed.GetClientURLs(), a.Address)
	})
	if at < 0 {
		c.Members = append(c.Members, &Member{Answer: a})
		return
	}

	// Update answersClients and identified from a itself, because mergeAnswer may discard a.
	m := c.Members[at]
	if a.Error == "" && slices.Contains(m.Listed.GetClientURLs(), a.Address) {
		m.answersClients = true
		if a.Serves {
			m.OwnAddress = a.Address
		}
	}
	m.HasEndpoint = m.HasEndpoint || a.IsEndpoint
	m.identified = m.identified || a.ID != ""

	a.ID = m.ID // a may replace m.Answer, and the member must keep its ID
	m.mergeAnswer(a)
}

// mergeAnswer merges a, the answer at one of the member's addresses, into m.Answer. A member may
// serve gRPC at one address and its HTTP pages, such as the metrics, at another.
//
// An answer with an Error never changes a successful one. Of two successful answers, m keeps the
// old one, unless only the new one has the pages. m.Address is chosen separately, because it should
// be an address that serves gRPC.
//
// If a read has succeeded at any address, m.Serves is true and m.ReadError is empty.
func (m *Member) mergeAnswer(a Answer) {
	servesAtAnyAddress := m.Serves || a.Serves
	oldLacksPages, newLacksPages := m.Unread != "", a.Unread != ""
	switch {
	case m.Error != "":
		// The member has no successful answer yet.
		m.Answer = a
	case newLacksPages:
		// The new address has answered, but without pages, so it is taken for the one with gRPC.
		m.Address, m.ReadError = a.Address, a.ReadError
	case oldLacksPages && a.Error == "":
		// Only the new address has the pages. Take its answer, but keep the old address for gRPC.
		a.Address, a.ReadError = m.Address, m.ReadError
		m.Answer = a
	case a.Serves && !m.Serves:
		// Both addresses have the pages, but only the new one has served a read.
		m.Address = a.Address
	}

	// An address without TLS may have got no credentials, and then has told less.
	if m.Page != nil && m.Page.Members == nil && a.Page != nil {
		m.Page = a.Page
	}

	m.Serves = servesAtAnyAddress
	if m.Serves {
		m.ReadError = ""
	}
}

// addForeign adds the member of another cluster that has given the answer a. A member that has
// answered at several addresses is added only once.
func (c *Cluster) addForeign(a Answer, now time.Time) {
	// A listed member is displaced if it has not answered, and a came from one of its client URLs.
	// Clear connected too, so that no connection counts as a sign that the displaced member runs.
	for _, m := range c.Members {
		if m.Error != "" && slices.Contains(m.Listed.GetClientURLs(), a.Address) {
			m.Error, m.isDisplaced, m.connected = "a member of another cluster answers there", true, false
		}
	}
	if slices.ContainsFunc(c.Members, func(m *Member) bool { return m.IsForeign && m.isSameProcess(&a) }) {
		return
	}

	// Describe the member as a cluster of its own, so that this cluster's values do not affect it.
	// The newest commit index of its real cluster is unknown, and so is its lag.
	m := &Member{Answer: a}
	alone := &Cluster{Members: []*Member{m}}
	m.setRole()
	alone.readAlarms()
	m.describe(alone, unknown, now)
	m.IsForeign = true // only now, or alone would not count it as its own

	// The member's name is in the list of its own cluster.
	for _, l := range a.List {
		if types.ID(l.GetID()).String() == a.ID {
			m.Name = l.GetName()
		}
	}
	c.Members = append(c.Members, m)
}

// isConnected reports whether another member has a connection to the member with an ID. Members of
// etcd and of older versions can count a connection that has ended, so they are only asked if there
// are no others.
func (c *Cluster) isConnected(id string) bool {
	hasPages := slices.ContainsFunc(c.Members, func(m *Member) bool { return m.Page != nil })
	return slices.ContainsFunc(c.Members, func(other *Member) bool {
		return (other.Page != nil || !hasPages) && other.Metrics.Value("etcd_network_active_peers", "Remote", id) > 0
	})
}

// isUnobserved reports whether m is a listed member that does not answer, and all members that do
// are Dolmen learners without a series for the connection to it. Such learners have a series for
// every voter.
func (c *Cluster) isUnobserved(m *Member) bool {
	if m.Listed == nil || m.Error == "" || !c.isListHidden && !m.Listed.GetIsLearner() {
		return false
	}
	answering := slices.DeleteFunc(c.own(), func(other *Member) bool { return other.Error != "" })
	return len(answering) > 0 && !slices.ContainsFunc(answering, func(other *Member) bool {
		isLearner := other.Page != nil && other.Metrics.Value("etcd_server_is_learner") > 0
		return !isLearner || other.connectionsTo(m).IsKnown()
	})
}

// settingsOf returns the settings of a member: from its own page, or else as another member knows
// them. The list of members tells for all members whether they advertise TLS.
func (c *Cluster) settingsOf(m *Member) protocol.Settings {
	settings := protocol.Settings{}
	if urls := m.Listed.GetClientURLs(); len(urls) > 0 {
		settings["advertise-client-urls"] = strings.Join(urls, ",")
	}
	for _, teller := range slices.Concat([]*Member{m}, c.Members) {
		if teller.Page != nil && teller.Page.Settings[m.ID] != nil {
			maps.Copy(settings, teller.Page.Settings[m.ID])
			break
		}
	}
	if m.IsReplica() {
		return settings.ForReplica()
	}
	return settings
}

// readAlarms reads the alarms from the metrics of one member, because all members have the same
// alarms.
func (c *Cluster) readAlarms() {
	for _, m := range c.witnesses() {
		for _, series := range m.Metrics[alarmsMetric].GetMetric() {
			if valueOf(series) > 0 {
				c.alarms = append(c.alarms, alarmOf{labelOf(series, "server_id"), labelOf(series, "alarm_type")})
			}
		}
		if len(c.alarms) > 0 {
			return
		}
	}
}

// setRole sets Role from the member's metrics and from its entry in the list.
func (m *Member) setRole() {
	isLearner := m.Metrics.Value("etcd_server_is_learner") > 0 || m.Listed.GetIsLearner()
	switch {
	case m.Metrics.Value("etcd_server_is_leader") > 0:
		m.Role = LeaderRole
	case isLearner && protocol.HasReplicaMark(m.ID):
		m.Role = ReplicaRole
	case isLearner:
		m.Role = LearnerRole
	case m.Metrics != nil:
		m.Role = FollowerRole
	}
}

// describe sets the fields of m that follow from its metrics, from the alarms of c, and from the
// other members' measurements of its clock. highestCommit is the index of the cluster's last
// committed entry. A number that is computed from an unknown one, NaN, is unknown too.
func (m *Member) describe(c *Cluster, highestCommit Number, now time.Time) {
	metric := m.Metrics.Value
	m.Name = cmp.Or(m.Name, m.Metrics.nameOf(m.ID))

	m.Lag = max(highestCommit-metric("etcd_server_proposals_applied_total"), 0)
	m.DiskFree, m.Memory = metric("dolmen_disk_free_bytes"), metric("process_resident_memory_bytes")
	m.Uptime = cmp.Or(m.page().Ages.Start, max(Number(now.Unix())-metric("process_start_time_seconds"), 0))
	if m.Page != nil && m.Page.Revision > 0 { // a metric rounds the revisions after some restores
		m.Revision = m.Page.Revision
	} else if revision := metric("etcd_debugging_mvcc_current_revision"); revision.IsKnown() {
		m.Revision = int64(revision)
	}
	m.BackupLag = unknown
	if metric("dolmen_backup_enabled") > 0 && !m.IsReplica() {
		m.BackupLag = metric("dolmen_backup_lag_seconds")
	}

	// m.Alarms gets only the alarms that name m. m.corrupt is also set by a CORRUPT alarm for
	// member 0, which means that no majority has equal data.
	m.Alarms = []string{}
	for _, a := range c.alarms {
		if a.member == m.ID {
			m.Alarms = append(m.Alarms, a.kind)
		}
	}
	m.hasLeft = m.Error != "" && slices.ContainsFunc(c.Members, func(other *Member) bool {
		return other.Page != nil && slices.Contains(other.Page.Outvoted, m.ID)
	})
	m.corrupt = m.hasOtherData() || slices.Contains(c.alarms, alarmOf{"0", "CORRUPT"})

	// Find the certificate that expires first: the one seen at the address, or one in the metrics.
	expiry := unknown
	if !m.CertificateEnd.IsZero() {
		expiry = Number(m.CertificateEnd.Unix())
	}
	for _, series := range m.Metrics["dolmen_tls_certificate_expiry_seconds"].GetMetric() {
		if value := valueOf(series); value <= expiry || !expiry.IsKnown() {
			expiry, m.CertificateFile = value, labelOf(series, "file")
		}
	}
	secondsLeft := float64(expiry) - float64(now.Unix())
	m.CertificateSeconds = Number(secondsLeft)
	m.CertificateDays = Number(math.Floor(secondsLeft / (24 * time.Hour).Seconds()))

	m.Clock = c.clockOf(m)
}

// clockOf returns by how many seconds the clock of a member is ahead of the other members' clocks:
// the median of what these members have measured. No member measures the clock of a read replica,
// so its own measurements count, and only for itself.
func (c *Cluster) clockOf(m *Member) Number {
	const difference = "dolmen_peer_clock_difference_seconds"
	var ahead []Number
	for _, other := range c.withoutReplicas() {
		seconds := other.Metrics.Value(difference, "To", m.ID)
		if m.IsReplica() {
			seconds = 0 - m.Metrics.Value(difference, "To", other.ID) // JSON would show a negated 0 as -0
		}
		if seconds.IsKnown() {
			ahead = append(ahead, seconds)
		}
	}
	if len(ahead) == 0 {
		return unknown
	}

	// An even number of measurements has two medians. If they disagree, the clock of a measuring
	// member may be the wrong one, so the difference that is closer to zero counts.
	slices.Sort(ahead)
	low, high := ahead[(len(ahead)-1)/2], ahead[len(ahead)/2]
	if math.Abs(float64(low)) < math.Abs(float64(high)) {
		return low
	}
	return high
}
