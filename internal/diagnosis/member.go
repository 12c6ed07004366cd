package diagnosis

import (
	"cmp"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Answer is what a member says at one address.
type Answer struct {
	Address string `json:"address"`
	// ID is hexadecimal. It is empty if the member does not say it.
	ID string `json:"id"`
	// Cluster is the hexadecimal ID of the member's cluster. It is empty if the member does not say
	// it.
	Cluster string `json:"cluster"`
	// Build is the version of Dolmen, or "etcd" and that of etcd.
	Build string `json:"build"`
	// Term is the raft term. It is 0 if the member does not say it.
	Term uint64 `json:"raft_term,omitempty"`
	// Error says why there is no answer.
	Error string `json:"error,omitempty"`
	// Hangs says that the member accepts connections, but does not answer.
	Hangs bool `json:"-"`
	// Repair is nil unless the member serves nothing because it repairs its engine at a start.
	Repair *protocol.RepairPage `json:"-"`
	// Unread says why the metrics or other HTTP pages of a member that answers cannot be read.
	Unread string `json:"-"`

	// Serves says that the member itself has served a linearizable read. Otherwise ReadError says
	// why not: the read has failed, as it does at a learner, or the member forwards reads to
	// another one. Neither is set if the member does not answer, or the address serves only HTTP.
	// At a read-only site, the read is one of the member list. A new standby gets none.
	Serves    bool   `json:"serves"`
	ReadError string `json:"-"`
	// IsEndpoint says that the operator has named the address.
	IsEndpoint bool `json:"-"`
	// wasRemoved is true if another answer shows that the member's cluster has removed it.
	wasRemoved bool

	// List has the members of the cluster, as this member knows them. It is nil if they are
	// unknown.
	List    []*pb.Member         `json:"-"`
	Page    *protocol.StatusPage `json:"-"` // nil for etcd members
	Metrics Metrics              `json:"-"`
	// knownIDs is the result of findKnownIDs, which is needed for each pair of answers.
	knownIDs map[types.ID]bool
	// CertificateEnd is when the certificate of this address expires, zero without TLS.
	CertificateEnd time.Time `json:"-"`
}

// NoResponse is the reason in an Answer for a request that has timed out.
const NoResponse = "no response in time"

// Repairs is the reason in an Answer that has a Repair.
const Repairs = "it does not serve clients yet"

// The reasons in an Answer for a member whose TLS does not fit the caller's flags.
const (
	UnknownAuthority = "its certificate is signed by an unknown authority: give --cacert, " +
		"or correct the member's --cert-file"
	OtherClusterKey  = "it has a cluster key that this command lacks: give the members' file as --cluster-key"
	NeedsTLS         = "it may need TLS: write https:// and give --cacert, or give --cluster-key"
	LacksTLS         = "it has no TLS: give it its --cluster-key or certificates, or write http:// if it never had any"
	NeedsCertificate = "it requires a client certificate: give --cert and --key"

	// A member sends the same alert for most faults of a certificate.
	ExpiredCertificate = "it refuses this command's certificate, which has expired or is not valid yet"
	RefusedCertificate = "it refuses this command's certificate, which may be revoked or from another authority"
)

// RefusedHandshake begins the reason in an Answer for any other TLS alert.
const RefusedHandshake = "it refuses the handshake: "

// hasTLSMismatch reports whether a server listens at the address, but TLS has failed.
func (a *Answer) hasTLSMismatch() bool {
	return strings.HasPrefix(a.Error, RefusedHandshake) || slices.Contains([]string{
		UnknownAuthority, OtherClusterKey, NeedsTLS, LacksTLS, NeedsCertificate, ExpiredCertificate, RefusedCertificate,
	}, a.Error)
}

// page returns the member's status page, or an empty one. The caller must not modify it.
func (a *Answer) page() *protocol.StatusPage { return cmp.Or(a.Page, &noPage) }

var noPage protocol.StatusPage

// Site returns the member's view of the sites, nil if it has told none.
func (a *Answer) Site() *protocol.SitePage { return a.page().Site }

// Member is a member of a cluster. Its values come from its own answer and from those of other
// members.
type Member struct {
	Name string `json:"name"`
	Answer
	Role            Role     `json:"role"`
	Lag             Number   `json:"lag_entries"`
	DiskFree        Number   `json:"disk_free_bytes"`
	Memory          Number   `json:"memory_bytes"`
	Alarms          []string `json:"alarms"`
	CertificateDays Number   `json:"certificate_days"`
	Clock           Number   `json:"clock_difference_seconds"`
	BackupLag       Number   `json:"backup_lag_seconds"`
	Revision        int64    `json:"revision,omitempty"` // 0 if it is unknown
	Uptime          Number   `json:"uptime_seconds"`

	// RoundTrips has the seconds of a round trip to the other members that answer, by ID.
	RoundTrips map[string]Number `json:"round_trip_seconds,omitempty"`
	// readTrip is the round trip to the leader. At the leader, it is that to a majority.
	readTrip time.Duration

	// CertificateSeconds is CertificateDays in seconds. Both are negative after the expiry.
	CertificateSeconds Number `json:"-"`
	// CertificateFile is the file of the certificate that expires first. It is empty if that
	// certificate is not in the member's metrics.
	CertificateFile string `json:"-"`
	// Listed is the member in the cluster's list, nil for an address that is not in it.
	Listed *pb.Member `json:"-"`
	// IsForeign says that the member belongs to another cluster than the listed members.
	IsForeign bool `json:"foreign"`
	// Probes is set only by "dolmen status --security".
	Probes Probes `json:"-"`
	// OwnAddress is a URL that the member advertises and has served a read at, "" if there is none.
	OwnAddress string `json:"-"`
	// StaleRead is set by a survey that has found the member to lack revisions.
	StaleRead *StaleRead `json:"-"`
	// HasEndpoint says that the operator has named an address of the member.
	HasEndpoint bool `json:"-"`
	// hasNamesake says that another listed member has the same name, as after a swap of volumes.
	hasNamesake bool
	// isDisplaced says that a member of another cluster answers at the address of this one.
	isDisplaced bool
	// settings has what is known of the shared settings. Those of a lost member are its last ones.
	settings protocol.Settings
	// answersClients says that the member answers at a client URL that it advertises.
	answersClients bool
	// identified says that an answer had the ID of the member. An answer without one is assigned by
	// its address, where a successor may run by now.
	identified bool
	// connected says that another member has a connection to this one. It is always false if
	// isDisplaced is set.
	connected bool
	// isUnobserved is true for a learner if only other learners answer. They hold no connection to
	// it, so connected says nothing.
	isUnobserved bool
	// corrupt says that the data of the member differs from that of the majority, or that no
	// majority has equal data.
	corrupt bool
	// hasLeft is true if the member has stopped because a majority has other data.
	hasLeft bool
}

// StaleRead proves that the data of two members differs. Member Ahead had reached a revision before
// a linearizable read began at another member, and that member had a lower one after the read.
type StaleRead struct {
	Revision      int64
	Ahead         *Member
	AheadRevision int64
}

// Probes has what the command has found out from outside about a member that tells no
// SecurityFacts.
type Probes struct {
	// Authentication is Open if the member ignores a wrong token, and Closed if it refuses one.
	Authentication protocol.Exposure
	// PeersNeedNoCertificate says that the peer port has answered a request without a certificate.
	PeersNeedNoCertificate bool
	// PeersAcceptClient says that the peer port has answered only with the operator's certificate.
	PeersAcceptClient bool
}

// Role is a membership.Role as a report shows it, with the leader apart from the other voters. It
// is empty if it is unknown.
type Role string

// The roles in a report.
const (
	LeaderRole   Role = "leader"
	FollowerRole Role = "follower"
	LearnerRole  Role = "learner"
	ReplicaRole  Role = "read replica"
)

// Label returns the name of the member, or else its ID or its address.
// If members share a name, it returns the ID.
func (m *Member) Label() string {
	if m.hasNamesake {
		return m.ID
	}
	return cmp.Or(m.Name, m.ID, m.Address)
}

// NameMembers returns the names of members for a sentence, as in "members b, c".
func NameMembers(members []*Member) string {
	var names []string
	for _, m := range members {
		names = append(names, cmp.Or(m.Name, m.ID))
	}
	if len(names) == 1 {
		return "member " + names[0]
	}
	return "members " + strings.Join(names, ", ")
}

// IsReplica reports whether the member is a read replica.
func (m *Member) IsReplica() bool { return m.Role == ReplicaRole }

// LacksVote reports whether the member is known to be a learner or a read replica.
func (m *Member) LacksVote() bool { return m.Role == LearnerRole || m.IsReplica() }

// AreReplicas reports whether all of some members are read replicas.
func AreReplicas(members []*Member) bool {
	return !slices.ContainsFunc(members, func(m *Member) bool { return !m.IsReplica() })
}

// isEtcd reports whether the member has answered as a member of etcd.
func (m *Member) isEtcd() bool { return strings.HasPrefix(m.Build, "etcd ") }

// runs reports whether the member is known to run. A member that hangs or whose certificate has
// expired runs, although clients get no answer. A learner is taken to run if it could be neither
// asked nor observed.
func (m *Member) runs() bool {
	return m.Error == "" || m.Hangs || m.connected || m.CertificateDays < 0 || m.isUnobserved && m.Address == ""
}

func (m *Member) isListedAndUp() bool { return m.Listed != nil && (m.Error == "" || m.connected) }

// IsConnected reports whether another member has a connection to this one.
func (m *Member) IsConnected() bool { return m.connected }

// IsChecked reports whether the member has told whether it has its files.
func (m *Member) IsChecked() bool { return m.Metrics != nil && m.Unread == "" }

// keepsUp reports whether the member is known to follow the others.
func (m *Member) keepsUp() bool { return m.Lag.IsKnown() && membership.KeepsUp(uint64(max(m.Lag, 0))) }

// isBeingReplaced reports whether the replacement of the member has begun.
func (m *Member) isBeingReplaced() bool {
	return membership.Member{PeerURLs: m.Listed.GetPeerURLs()}.IsBeingReplaced()
}

// isNamedCorrupt reports whether a CORRUPT alarm names the member.
func (m *Member) isNamedCorrupt() bool { return slices.Contains(m.Alarms, "CORRUPT") }

// hasOtherData reports whether the member's data is known to differ. An outvoted member shows that
// in a metric until it has left.
func (m *Member) hasOtherData() bool {
	return m.isNamedCorrupt() || m.Metrics.Value("dolmen_backup_outvoted") > 0
}

func (m *Member) hasInvalidConfig() bool { return m.page().ConfigInvalid }

// diskFault returns the one of DiskFaults that a member has, or "".
func (m *Member) diskFault() string {
	for _, fault := range protocol.DiskFaults() {
		if m.Metrics.Value("dolmen_disk_fault", "fault", fault) > 0 {
			return fault
		}
	}
	return ""
}

// MayHaveLostFiles reports whether a member runs, and is not known to have its files.
func (m *Member) MayHaveLostFiles() bool {
	return m.runs() && !m.IsChecked() || m.diskFault() == protocol.FilesGone
}

// UsedForce returns the state of the member's --force-new-cluster, and whether it has that flag.
func (m *Member) UsedForce() (protocol.UsedForce, bool) {
	if m.page().Force == nil {
		return protocol.UsedForce{}, false
	}
	return *m.Page.Force, true
}

// connectionsTo returns the number of connections that m reports to another member.
func (m *Member) connectionsTo(other *Member) Number {
	return m.Metrics.Value("etcd_network_active_peers", "Remote", other.ID)
}

// Faults returns the faults that the member states, and those that the survey has seen. The metrics
// stand in for the statement of etcd.
func (m *Member) Faults() membership.Faults {
	metric := m.Metrics.Value
	applied := metric("etcd_server_proposals_applied_total")
	level := metric("dolmen_member_disk_level", "server_id", m.ID)
	hasCaughtUp := m.Error == "" && metric("etcd_server_has_leader") > 0 && m.Lag >= 0 &&
		membership.HasCaughtUp(uint64(applied), uint64(applied+m.Lag))
	faults := membership.Silent.If(!m.runs() || m.Hangs) |
		membership.CertificateExpired.If(m.CertificateDays < 0) |
		membership.FilesGone.If(m.diskFault() == protocol.FilesGone) |
		membership.Unwritable.If(m.diskFault() == protocol.Unwritable) |
		membership.DiskFull.If(level == diskLevelFull) |
		membership.DiskLow.If(level > diskLevelRoomy) |
		membership.DiskStalled.If(metric("dolmen_disk_stalled") > 0) |
		membership.OtherData.If(m.hasOtherData()) |
		membership.Damaged.If(m.Repair != nil) |
		membership.DisputedData.If(m.corrupt && !m.hasOtherData()) |
		membership.BeingReplaced.If(m.isBeingReplaced()) |
		membership.Behind.If(!hasCaughtUp)
	faults |= m.page().Faults &^ (membership.NoLeader | membership.Lags) // the read is the better proof

	switch {
	case !m.IsChecked(), !m.Serves && m.ReadError == "":
		return faults | membership.Unchecked
	case m.Serves: // the read has proved that the member has all committed entries
		return faults
	case metric("etcd_server_has_leader") == 0:
		return faults | membership.NoLeader
	case m.Lag == 0 && !m.page().Forwards:
		return faults | membership.NoReads
	}
	return faults | membership.Lags
}

// Health returns the health of a member for the replacement of another one. A machine that has lost
// its data and waits with --join accepts connections, but does not answer. It is down if no other
// member is connected to it.
func (m *Member) Health() membership.Health {
	switch {
	case !m.runs(), m.Hangs && !m.connected:
		return membership.Down
	case m.isBeingReplaced() && !m.identified && !m.connected:
		// An answer without an ID may be from the successor, which runs at the same address.
		return membership.Down
	case m.Faults().Allow(membership.KeepsData):
		return membership.Healthy
	}
	return membership.Lagging
}
