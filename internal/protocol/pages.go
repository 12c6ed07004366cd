package protocol

import "time"

// DolmenVersionPath is the path at which a member reports its version of Dolmen, on client and peer
// URLs. A member of etcd responds with 404, so the path also tells the two programs apart.
const DolmenVersionPath = "/dolmen/version"

// DolmenVersion is the response of DolmenVersionPath. Like /version, it needs no permission.
type DolmenVersion struct {
	// Dolmen is this program's version, see release.Version.
	Dolmen string `json:"dolmen"`
	// Sealed says that the cluster is sealed: it no longer accepts members of etcd.
	Sealed bool `json:"sealed"`
	// Revokes is true if the member accepts certificates from a cluster key, and refuses those that
	// the cluster has revoked. Now is then the time on its clock.
	Revokes bool      `json:"revokes,omitempty"`
	Now     time.Time `json:"now,omitzero"`
	// Uptime is how long the member has been running, if the request has UptimeParameter.
	Uptime time.Duration `json:"uptime,omitempty"`
	// User is the user that the member takes from the request's certificate once authentication is
	// on, if the request has UserParameter. Releases up to 1.6 do not tell it.
	User string `json:"user,omitempty"`
}

// UserParameter is the query parameter that asks for DolmenVersion.User.
const UserParameter = "user"

// UptimeParameter is the query parameter that asks for DolmenVersion.Uptime.
const UptimeParameter = "uptime"

// JoinProgressPath is the path at which a joining member reports on its peer URLs how much of the
// cluster's data it has received. It serves no clients before it has all data.
const JoinProgressPath = "/dolmen/joining"

// JoinProgress is the JSON response at JoinProgressPath.
type JoinProgress struct {
	// Received is the number of bytes received of a snapshot that is not installed yet.
	Received int64 `json:"received"`

	// Applied is the index of the last applied entry.
	Applied uint64 `json:"applied"`
}

// CandidatePath is the path at which a machine reports its start.Candidate, while it looks for its
// cluster and later.
const CandidatePath = "/dolmen/candidate"

// StatusPath is the path of a member's StatusPage on its client URLs.
const StatusPath = "/dolmen/status"

// SamplesParameter in the query of StatusPath asks for the parts that only the console shows.
const SamplesParameter = "samples"

// StatusMark is in the first bytes that "dolmen status" sends on a connection: as its user agent,
// or among the application protocols of TLS. A member that serves no clients yet answers only such
// connections.
const StatusMark = "dolmen-status"

// PrefixesPath is the path of a member's PrefixPage on its client URLs. It is for
// administrators only.
const PrefixesPath = "/debug/prefixes"

// TopPath is the path of a member's telemetry.TopPage on its client URLs. It is for administrators
// only.
const TopPath = "/debug/top"

// WritersPath answers GET with the users that have written the given revisions, as in
// /revision/writers?of=1377. It is for administrators only.
const WritersPath = "/revision/writers"

// RevisionWriter is a result of WritersPath.
type RevisionWriter struct {
	Revision int64 `json:"revision"`
	Unknown  bool  `json:"unknown,omitempty"`
	Writer
}

// Writer names the cause of a revision: a user, or the end of a lease.
type Writer struct {
	// User is the name of the auth user, empty if authentication was off.
	User string `json:"user,omitempty"`

	// LeaseEnded says that the revision deleted the keys of a lease. User is then empty, unless a
	// user other than root has revoked the lease.
	LeaseEnded bool `json:"lease_ended,omitempty"`
}
