package protocol

import (
	"math"
	"slices"
	"strconv"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc/retention"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// StatusPage is what a member tells "dolmen status" besides its metrics. The member answers from
// its own state, so the page needs no majority and adds nothing to the raft log. IDs are
// hexadecimal.
type StatusPage struct {
	Cluster string `json:"cluster"`
	Member  string `json:"member"`
	// Voters has the IDs of the members with a vote. Versions up to 1.3 tell none.
	Voters []string `json:"voters,omitempty"`
	// Run is random, and new at each start. It tells two members with the same ID apart.
	Run string `json:"run"`
	// Move is nil unless the member has a new address.
	Move *Move `json:"move,omitempty"`
	// Force is nil unless the member runs with --force-new-cluster. AcceptsLoss is its
	// --accept-data-loss.
	Force       *UsedForce `json:"force,omitempty"`
	AcceptsLoss bool       `json:"accepts_loss,omitempty"`
	// SettingsDiffer says that another member has reported other settings than this one has.
	SettingsDiffer bool `json:"settings_differ"`
	// ConfigInvalid is true if the member has refused its present configuration file.
	ConfigInvalid bool `json:"config_invalid,omitempty"`
	// ConfigError is the reason for that. Only administrators get it.
	ConfigError string `json:"config_error,omitempty"`
	// ConfigSlips describes the settings without effect, such as unknown keys. Only
	// administrators get them.
	ConfigSlips []string `json:"config_slips,omitempty"`
	// AwaitRestart has the keys of that file whose new values only a restart applies. Only
	// administrators get them.
	AwaitRestart []string `json:"await_restart,omitempty"`
	// OldCopies has the directories with data from before the member was removed and added again.
	// Only administrators get them.
	OldCopies []string `json:"old_copies,omitempty"`
	// AuditBlocks says that the member refuses requests because it cannot write its audit log.
	AuditBlocks bool `json:"audit_blocks"`
	// Faults are those that the member states. Version 1.0 states none.
	Faults membership.Faults `json:"faults,omitempty"`
	// Repair is nil unless the member's engine is damaged, or has been repaired.
	Repair *RepairPage `json:"repair,omitempty"`
	// Forwards says that the member has other members execute the requests of its clients.
	Forwards bool `json:"forwards"`
	// Refusals has the members to which TLS refuses a new connection from this one, by ID.
	Refusals map[string]HandshakeFailure `json:"refusals,omitempty"`
	// Outvoted has the IDs of the members that this one has seen leave because their data differed.
	Outvoted []string `json:"outvoted,omitempty"`
	// Revision is the member's current revision, as in its metrics. It is 0 for older versions.
	Revision int64 `json:"revision,omitempty"`
	// Space is nil up to version 1.1. CompactsBySize is true with --auto-compaction-mode=size.
	// Compactor is empty unless the client gets Members.
	Space          *retention.Space `json:"space,omitempty"`
	CompactsBySize bool             `json:"compacts_by_size,omitempty"`
	Compactor      string           `json:"compactor,omitempty"`
	// Term is the member's raft term, and Ages has its last events. Version 1.0 tells neither.
	Term uint64 `json:"raft_term,omitempty"`
	Ages Ages   `json:"ages,omitzero"`
	// NeededEtcdPatch is "" unless authentication is on and an etcd member checks fewer permissions
	// than Dolmen. It is then the patch release that the etcd member needs.
	NeededEtcdPatch string `json:"needed_etcd_patch,omitempty"`
	// Site is nil unless the cluster is a standby, has one, or was one of the two. While
	// authentication is on, it is redacted for all but administrators.
	Site *SitePage `json:"site,omitempty"`
	// WrongPassword says that the request had a name and a password of no user.
	WrongPassword bool `json:"wrong_password,omitempty"`

	// Members is the list of members. While authentication is on, only users get it.
	Members []ListedMember `json:"members,omitempty"`
	// Leader is the ID of the leader, "" if the member knows none. Only the clients that get
	// Members get it.
	Leader string `json:"leader,omitempty"`
	// RoundTrips has the seconds of a round trip to other members, by ID. Only the clients that get
	// Members get it. Versions up to 1.2 tell none.
	RoundTrips map[string]float64 `json:"round_trip_seconds,omitempty"`
	// AuditHead identifies the last line of the audit log, and is "" if there is none. Only the
	// clients that get Members get it.
	AuditHead *string `json:"audit_head,omitempty"`
	// Name is the member's --initial-cluster-token, unless that is the default. Samples describe
	// its last hour. Only the clients that get Members get them, and only with SamplesParameter.
	Name    string   `json:"name,omitempty"`
	Samples []Sample `json:"samples,omitempty"`

	// Settings has the settings of this member, and the last known ones of the others, by member
	// ID. While authentication is on, only administrators get Settings, Top and Security.
	Settings map[string]Settings `json:"settings,omitempty"`
	Top      *telemetry.TopPage  `json:"top,omitempty"`
	Security *SecurityFacts      `json:"security,omitempty"`
	// Prefixes is a result of PrefixPage.Summary. It too is only for administrators.
	Prefixes *PrefixPage `json:"prefixes,omitempty"`
	// ClientCertificates are those in use that expire soon. Only administrators get them.
	ClientCertificates []ClientCertificate `json:"client_certificates,omitempty"`
	// RevokedClients are the revoked certificates that clients have presented lately, each with its
	// revoked name as the subject. Only administrators get them.
	RevokedClients []ClientCertificate `json:"revoked_clients,omitempty"`
	// ClusterKey is only for administrators too. It is nil without --cluster-key.
	ClusterKey *KeyUse `json:"cluster_key,omitempty"`
	// OwnPrefixes is for users that are no administrators. It has the usage and the limits of those
	// prefixes whose keys the user may all read, and no rules.
	OwnPrefixes *PrefixPage `json:"own_prefixes,omitempty"`
}

// ListedMember is a member in the list of a StatusPage.
type ListedMember struct {
	ID         uint64   `json:"id,string"`
	Name       string   `json:"name"`
	PeerURLs   []string `json:"peer_urls"`
	ClientURLs []string `json:"client_urls"`
	IsLearner  bool     `json:"learner"`
}

// IsReplica reports whether the member that has sent the page is a read replica.
func (p *StatusPage) IsReplica() bool {
	return HasReplicaMark(p.Member) && p.Voters != nil && !slices.Contains(p.Voters, p.Member)
}

// HasReplicaMark is membership.HasReplicaMark for a hexadecimal ID.
func HasReplicaMark(id string) bool {
	number, err := types.IDFromString(id)
	return err == nil && membership.HasReplicaMark(uint64(number))
}

// The values of StatusPage.Compactor, which says what removes old revisions besides the size.
const (
	CompactorNone      = "none"
	CompactorRetention = "retention" // --auto-compaction-retention
	CompactorOther     = "other"     // kube-apiserver, or the source of a standby
)

// Ages has the seconds since a member's last events, by its own clock. 0 means that there was none.
type Ages struct {
	Start Number `json:"start,omitempty"`
	// Restart equals Start if the member has run before.
	Restart   Number `json:"restart,omitempty"`
	NewLeader Number `json:"new_leader,omitempty"`
	BackupGap Number `json:"backup_gap,omitempty"`
}

// Move describes a member that runs at another peer URL than its cluster has stored. While
// authentication is on, only users get its fields.
type Move struct {
	// URL is the new peer URL.
	URL string `json:"url,omitempty"`
	// Obstacle says why the member's --new-peer-urls has no effect yet.
	Obstacle string `json:"obstacle,omitempty"`
}

// UsedForce describes a --force-new-cluster that a running member still has. A restart with the
// same flags ignores it.
type UsedForce struct {
	// Refused is true if the member has stayed in its old cluster, because another one may have
	// run.
	Refused bool `json:"refused"`
	// Record is the file whose removal makes the member obey the flag. Only administrators get it.
	Record string `json:"record,omitempty"`
}

// HandshakeFailure says why TLS refuses a new connection from a member to another one.
type HandshakeFailure struct {
	// Error is that of the handshake. While authentication is on, only users get it.
	Error string `json:"error,omitempty"`
	// IsOwn says that the certificate of the connecting member was refused, not that of the other.
	IsOwn bool `json:"own,omitempty"`
}

// ClientCertificate is a certificate that a client uses.
type ClientCertificate struct {
	// Subject can have any characters.
	Subject string `json:"subject"`
	// Host is the address of one client with the certificate, if it has one.
	Host    string    `json:"host,omitempty"`
	Expires time.Time `json:"expires"`
}

// KeyUse says how far a member has come in the replacement of its cluster key.
type KeyUse struct {
	// Keys are the IDs of the keys in its file. The first one signs. Newest was created last.
	Keys   []string `json:"keys"`
	Newest string   `json:"newest"`
	// OldClients are connected with a certificate of another key than the newest.
	OldClients []ClientCertificate `json:"old_clients,omitempty"`
}

// SecurityFacts has what "dolmen status --security" needs to know of a member besides its Settings.
type SecurityFacts struct {
	// Authentication says that requests need a user.
	Authentication bool `json:"authentication"`
	// SharedAuthority says that the peer port accepts the certificates of clients.
	SharedAuthority bool `json:"shared_authority"`
	// RefusesEmptyPasswords is true if no login with an empty password succeeds. Up to release 1.4,
	// that takes --strict-security, and this field is missing.
	RefusesEmptyPasswords bool `json:"refuses_empty_passwords,omitempty"`
	// KeyFile is Open if all users of the machine can read or write the file of --cluster-key.
	KeyFile Exposure `json:"key_file,omitempty"`
	// ClearBackup is BackupStatus.ClearText.
	ClearBackup Exposure `json:"clear_backup,omitempty"`
	// HTTPURLs and MetricsURLs are those of --listen-client-http-urls and --listen-metrics-urls.
	HTTPURLs    []string `json:"http_urls"`
	MetricsURLs []string `json:"metrics_urls"`
}

// Exposure is the result of a SecurityCheck.
type Exposure string

// The values of Exposure. An empty one means Unknown.
const (
	Closed  Exposure = "closed"
	Unknown Exposure = "unknown"
	Open    Exposure = "open"
)

// ReplicaMetric is 1 at a read replica.
const ReplicaMetric = "dolmen_server_is_read_replica"

// Number is a measured value. It is NaN if it is unknown, so that no comparison with it is true.
// JSON has null instead.
type Number float64

// IsKnown reports whether the value is known.
func (n Number) IsKnown() bool { return !math.IsNaN(float64(n)) }

// MarshalJSON implements json.Marshaler.
func (n Number) MarshalJSON() ([]byte, error) {
	if !n.IsKnown() {
		return []byte("null"), nil
	}
	return strconv.AppendFloat(nil, float64(n), 'f', -1, 64), nil
}
