package audit

import (
	"encoding/json"
	"time"
)

// Record describes a request, or an event of the member. Empty fields are not written.
type Record struct {
	Begun time.Time
	Took  time.Duration
	// User is the authenticated user. Certificate is the common name of the client's verified
	// certificate.
	User, Certificate string
	Address           string
	// Method is the full name of the gRPC method.
	Method     string
	Operations []Operation
	// Succeeded says which branch of a transaction was executed. It is nil for other requests.
	Succeeded *bool
	// Revision is the revision in the header of the response.
	Revision int64
	// Code is the name of the gRPC status code, and Error the text of the error.
	Code, Error string
	// Begins says that the response is a stream that is about to begin. Another record follows at
	// its end.
	Begins bool

	// Refused says that the request had no effect. Its line lists only the first operations.
	Refused bool
	// Export says that the request reads nearly all keys.
	Export bool
	// Quota limits the lines of such requests. QuotaUser is the user that pays for the line, if
	// there is one. It differs from User in a login.
	Quota     Quota
	QuotaUser string

	// event and details are set by NewEvent.
	event   Event
	details json.RawMessage
}

// Event names something that a member does or learns, apart from requests.
type Event string

// The events. docs/internals/audit.md lists their details.
const (
	Started          Event = "start"
	Stopped          Event = "stop"
	Restored         Event = "restore"
	Forced           Event = "force-new-cluster"
	PasswordReset    Event = "reset-password"
	RootSetup        Event = "root-setup"
	SiteRole         Event = "site-role"
	SettingsChanged  Event = "settings"
	MemberAdded      Event = "member-added"
	MemberPromoted   Event = "member-promoted"
	MemberUpdated    Event = "member-updated"
	MemberRemoved    Event = "member-removed"
	SnapshotSent     Event = "snapshot-to-member"
	SnapshotReceived Event = "snapshot-from-member"
	EngineRepaired   Event = "engine-repaired"

	// These events count the requests beyond a Quota.
	countedWithoutLogin      Event = "without-login"
	countedWithoutPermission Event = "without-permission"
	countedExports           Event = "repeated-exports"
)

// Details are the fields of an event. The values must encode as JSON, and must not be secrets.
type Details map[string]any

// NewEvent returns the record of an event that happens now. The log never drops such a record.
func NewEvent(event Event, details Details) *Record {
	r := &Record{Begun: time.Now(), event: event}
	if len(details) > 0 {
		r.details, _ = json.Marshal(details) // see Details
	}
	if len(r.details) > maxDetails {
		r.details, _ = json.Marshal(Details{"cut": string(r.details[:maxKey])})
	}
	return r
}

// Operation describes the operation of a request, or one operation of a transaction.
type Operation struct {
	// Level is the lowest level at which the operation is written.
	Level Level
	// Kind is range, put, delete, compare or watch. It is empty if the name of the method already
	// contains the kind.
	Kind string
	// Key and End are the range, as in etcd's requests.
	Key, End []byte
	// InFailureBranch says that the operation belongs to the failure branch of a transaction. Once
	// a nested transaction is executed, its operations count for the outermost branch that has run
	// if they have run too, and otherwise for the other one.
	InFailureBranch bool
	// From and To are the range of keys that the operation affects, if that is not the range from
	// Key to End. The rules use them, but they are not written.
	From, To []byte

	Lease      int64
	Member     uint64
	Compact    int64
	User, Role string
	URLs       []string
}

// AffectedRange returns the range of keys that the operation affects.
func (op *Operation) AffectedRange() (key, end []byte) {
	if op.From != nil {
		return op.From, op.To
	}
	return op.Key, op.End
}
