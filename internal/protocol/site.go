package protocol

import (
	"fmt"
	"time"

	"github.com/dolmen-io/dolmen/internal/state/site"
)

// SiteMethod is a method of Dolmen's own service for sites. Each needs an administrator. Requests
// and responses are JSON in a google.protobuf.BytesValue.
type SiteMethod string

// The other site calls the first group of methods, and the operator the second.
const (
	SitePosition  SiteMethod = "Position"
	SiteAttach    SiteMethod = "Attach"
	SiteYield     SiteMethod = "Yield"
	SiteResume    SiteMethod = "Resume"
	SiteSupersede SiteMethod = "Supersede"

	SiteTakeOver SiteMethod = "TakeOver"
	SiteCancel   SiteMethod = "Cancel"
	SiteFollow   SiteMethod = "Follow"
	SiteFence    SiteMethod = "Fence"
	SiteForget   SiteMethod = "Forget"
)

// SiteService is the name of the service in gRPC.
const SiteService = "dolmen.Site"

// Path returns the full name of the method in gRPC.
func (m SiteMethod) Path() string { return "/" + SiteService + "/" + string(m) }

// SwitchTimeout is how long the command waits for a planned switch, which goes on without it.
const SwitchTimeout = time.Minute

// SiteOrder is the request of an operator. The member changes nothing unless IsConfirmed is set,
// and answers with a plan.
type SiteOrder struct {
	IsConfirmed bool `json:"confirmed,omitempty"`
	// WasPlanSafe is true if the confirmed plan was not dangerous. It may have become so since.
	WasPlanSafe bool `json:"safe_plan,omitempty"`

	AcceptsLoss bool `json:"accepts_loss,omitempty"` // for SiteTakeOver
	IsDrill     bool `json:"drill,omitempty"`        // for SiteTakeOver
	// DiscardsDrill is AcceptsLoss with the data from before a drill. AcceptsLoss must then be
	// false, so that a member of an earlier release refuses the order.
	DiscardsDrill bool     `json:"discards_drill,omitempty"`
	Receipt       string   `json:"receipt,omitempty"` // for SiteCancel at the source
	Source        []string `json:"source,omitempty"`  // for SiteFollow; empty for the other site
	Cluster       string   `json:"cluster,omitempty"` // for SiteForget, in hexadecimal
}

// Timeout returns a time that is longer than a member works on the order. It is 0 if that depends
// on the size of the data.
func (o *SiteOrder) Timeout() time.Duration {
	if o.IsConfirmed && (o.IsDrill || o.DiscardsDrill || o.AcceptsLoss) {
		return 0
	}
	return 3 * SwitchTimeout
}

// SiteAnswer is the plan for a SiteOrder, or its result.
type SiteAnswer struct {
	Lines    []string  `json:"says"`
	IsDone   bool      `json:"done"`
	Role     site.Role `json:"role"`
	Revision int64     `json:"revision"`

	// HasWarnings is true if a person should confirm the plan. IsDangerous is true if a script must
	// confirm it too.
	HasWarnings bool `json:"warns,omitempty"`
	IsDangerous bool `json:"dangerous,omitempty"`

	// HasDrill is true if the plan keeps the writes of a drill, and DiscardsDrill would drop them.
	HasDrill bool `json:"drill,omitempty"`
	// Member is not 0 if only the member with this ID can carry out the order.
	Member uint64 `json:"member,omitempty,string"`
}

// Say adds a line.
func (a *SiteAnswer) Say(format string, args ...any) {
	a.Lines = append(a.Lines, fmt.Sprintf(format, args...))
}

// Caution adds a line that a person should confirm.
func (a *SiteAnswer) Caution(format string, args ...any) {
	a.Say(format, args...)
	a.HasWarnings = true
}
