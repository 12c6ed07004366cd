package protocol

import (
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// SitePage is what a member knows about its site and the other one. Cluster IDs are hexadecimal.
type SitePage struct {
	Role  site.Role `json:"role"` // site.Primary also for a cluster that is only followed
	Since time.Time `json:"since,omitzero"`
	// Fork is the last revision that both sites share after a disaster, or 0. A drill has the same
	// keys after its jump, and names that revision.
	Fork int64 `json:"fork,omitempty"`
	// Aside names the member and the file with the data from before "dolmen cluster follow".
	Aside string `json:"aside,omitempty"`
	// IsRedacted is true for the result of Redacted.
	IsRedacted bool `json:"redacted,omitempty"`

	// Other is the source of a standby or a drill, the former source of a primary, or the successor
	// of a fenced site.
	Other *OtherSite `json:"other,omitempty"`
	// Standby is nil unless Role is site.Standby.
	Standby *StandbyState `json:"standby,omitempty"`
	// Siblings are the IDs of the source's other standbys. Only a source of Dolmen tells them.
	Siblings []string `json:"siblings,omitempty"`
	// Successor is another site that has taken over from the source of this standby. Its fields are
	// empty if only the fence of etcd shows that.
	Successor *OtherSite `json:"successor,omitempty"`
	// Missed is nil unless the fenced etcd has deleted keys that this primary still has.
	Missed *MissedDeletions `json:"missed_deletions,omitempty"`
	// EtcdPassedFork is true if etcd has changed keys after a planned switch.
	EtcdPassedFork bool `json:"etcd_passed_fork,omitempty"`
	// IsClosed is true for a drill that serves no keys, see site.Following.
	IsClosed bool `json:"closed,omitempty"`
	// Opening is empty unless this member is more open than its source, and then says how.
	Opening string `json:"opening,omitempty"`
	// Standbys have reported to this member. Another member may have a newer report.
	Standbys []KnownStandby `json:"standbys,omitempty"`
}

// OtherSite describes the site that a member asks for its position.
type OtherSite struct {
	Cluster   string   `json:"cluster,omitempty"` // empty before the first contact
	Endpoints []string `json:"endpoints,omitempty"`
	IsEtcd    bool     `json:"etcd,omitempty"`
	// Role is empty while the site does not answer. Drills and fenced sites do not ask.
	Role site.Role `json:"role,omitempty"`
	// SilentSeconds is the time since the last contact, or since this site got its role.
	SilentSeconds float64 `json:"silent_seconds"`
	Error         string  `json:"error,omitempty"`
	// RefusesLogin is true if the site runs, but does not accept the user of this one.
	RefusesLogin bool `json:"refuses_login,omitempty"`
}

// MissedDeletions describes the keys that clients have deleted at etcd after a planned switch.
type MissedDeletions struct {
	Count int      `json:"count"`
	Keys  []string `json:"keys,omitempty"` // the first ones
	// HasGap is true if there may be more, because etcd has compacted a part of its history.
	HasGap bool `json:"gap,omitempty"`
}

// String gives the number of the keys, and the first one.
func (d *MissedDeletions) String() string {
	text := strconv.Itoa(d.Count)
	if d.HasGap {
		text += " or more"
	}
	if len(d.Keys) > 0 {
		text += fmt.Sprintf(", such as %.200q", d.Keys[0])
	}
	return text
}

// StandbyState says how well a standby follows its source.
type StandbyState struct {
	Behind int64 `json:"revisions_behind"`
	// LagSeconds is the time since the standby last had all changes, as far as it can know.
	LagSeconds float64 `json:"lag_seconds"`

	// NeedsCopy is true while the data is not the source's. Only the leader reports the progress
	// of a copy, the last failure, and the last comparison that found equal data.
	NeedsCopy bool      `json:"needs_copy,omitempty"`
	Copying   string    `json:"copying,omitempty"`
	Error     string    `json:"error,omitempty"`
	Compared  time.Time `json:"compared,omitzero"`
	// IsEmpty is true until the first copy is installed.
	IsEmpty bool `json:"empty,omitempty"`

	// Stopped is the reason why the standby waits for "dolmen cluster follow".
	Stopped    string `json:"stopped,omitempty"`
	IsRootOnly bool   `json:"root_only,omitempty"`
	// IsSwitching is true during a planned switch, in which neither site accepts writes.
	// HasYielded is then true at the site that hands over its role.
	IsSwitching bool `json:"switching,omitempty"`
	HasYielded  bool `json:"yielded,omitempty"`
	// IsCanceled is true if the site has given up the switch, and its source has not resumed yet.
	IsCanceled bool `json:"canceled,omitempty"`
	// GatewayError is set if the source is an etcd that would ignore the deadline of a snapshot.
	GatewayError string `json:"gateway_error,omitempty"`
	// Risks are from TakeOverRisks.
	Risks []string `json:"risks,omitempty"`
	// LockOuts say why TLS would keep the source's clients out after a take-over.
	LockOuts []string `json:"lock_outs,omitempty"`
}

// KnownStandby is the last report of a standby to a member of its source.
type KnownStandby struct {
	Cluster       string   `json:"cluster"`
	Endpoints     []string `json:"endpoints,omitempty"`
	SilentSeconds float64  `json:"silent_seconds"`
	StandbyState
}

// SiteLimits are the settings on which clients depend after a take-over. etcd reveals at most its
// quota, and the other fields are then zero.
type SiteLimits struct {
	QuotaBytes      int64 `json:"quota_bytes,omitempty"` // negative for none
	MaxRequestBytes int   `json:"max_request_bytes,omitempty"`
	MaxTxnOps       int   `json:"max_txn_ops,omitempty"`
	// PrefixRules is --prefix-limits. Older versions tell only its checksum, PrefixLimits.
	PrefixRules string `json:"prefix_rules,omitempty"`
	// PrefixLimits and TokenKey are only compared.
	PrefixLimits string `json:"prefix_limits,omitempty"`
	TokenKey     string `json:"token_key,omitempty"`

	CompactsBySize bool `json:"compacts_by_size,omitempty"`
}

// TakeOverRisks describes the settings of a standby that would make clients of its source fail
// after a take-over. dataBytes is the size that counts towards the quota.
func TakeOverRisks(standby, source SiteLimits, dataBytes int64) (risks []string) {
	lower := func(flag, is, was string) {
		risks = append(risks, fmt.Sprintf("--%s is %s at the standby, and %s at its source", flag, is, was))
	}

	switch quota := units.FormatBytes(standby.QuotaBytes); {
	case standby.QuotaBytes <= 0:
	case dataBytes >= standby.QuotaBytes:
		risks = append(risks, fmt.Sprintf("--quota-backend-bytes is %s at the standby, and the data has %s",
			quota, units.FormatBytes(dataBytes)))
	case source.QuotaBytes < 0:
		lower("quota-backend-bytes", quota, "unlimited")
	case source.QuotaBytes > standby.QuotaBytes:
		lower("quota-backend-bytes", quota, units.FormatBytes(source.QuotaBytes))
	}
	if source.CompactsBySize && !standby.CompactsBySize {
		lower("auto-compaction-mode", "not size", "size")
	}
	if source.MaxRequestBytes > standby.MaxRequestBytes {
		lower("max-request-bytes", strconv.Itoa(standby.MaxRequestBytes), strconv.Itoa(source.MaxRequestBytes))
	}
	if source.MaxTxnOps > standby.MaxTxnOps {
		lower("max-txn-ops", strconv.Itoa(standby.MaxTxnOps), strconv.Itoa(source.MaxTxnOps))
	}

	if standby.PrefixLimits != source.PrefixLimits {
		lower("prefix-limits", standby.describeRules(), source.describeRules())
	}
	if source.TokenKey != "" && standby.TokenKey != source.TokenKey {
		risks = append(risks, "the standby lacks the source's keys of --auth-token, and so refuses its tokens")
	}
	return risks
}

// describeRules returns the value of --prefix-limits for a sentence.
func (l SiteLimits) describeRules() string {
	if l.PrefixLimits == "" {
		return "not set"
	}
	return strconv.Quote(l.PrefixRules)
}

// CloseStandbyAdvice is for a standby that is more open than its source.
const CloseStandbyAdvice = "Give it only https listen URLs, with --cert-file, --key-file and --trusted-ca-file for " +
	"clients, and with --peer-cert-file, --peer-key-file and --peer-trusted-ca-file for peers. " +
	"To accept the risk, set --standby-accept-open"

// TooOpen begins the error of a standby that fetches no copy without --standby-accept-open. The
// error ends with its own advice.
const TooOpen = "this standby would be more open than its source"

// AwaitsConfirmation is the error of a standby that has asked whether it may copy its source.
const AwaitsConfirmation = "the leader is more open than its source, and waits for an answer on its terminal"

// IsReadOnly reports whether the site refuses writes. p may be nil.
func (p *SitePage) IsReadOnly() bool {
	return p != nil && (p.IsClosed || !(&site.Record{Role: p.Role}).IsWritable())
}

// AwaitsFirstCopy reports whether the site is a new standby, which serves no clients. p may be nil.
func (p *SitePage) AwaitsFirstCopy() bool { return p != nil && p.Standby != nil && p.Standby.IsEmpty }

// HasTwoPrimaries reports whether both sites accept writes, other than in a drill.
func (p *SitePage) HasTwoPrimaries() bool { return p.HasOldSite() && p.Other.Role == site.Primary }

// HasOldSite reports whether the site has taken over from another one, and still watches it.
func (p *SitePage) HasOldSite() bool { return p.Role == site.Primary && p.Other != nil }

// OldSite returns the site from which this primary has taken over. It returns nil if there is none,
// or if that site is among Standbys.
func (p *SitePage) OldSite() *OtherSite {
	isOther := func(s KnownStandby) bool { return s.Cluster == p.Other.Cluster }
	if !p.HasOldSite() || slices.ContainsFunc(p.Standbys, isOther) {
		return nil
	}
	return p.Other
}

// maxStandbySilence is in seconds. A standby that has stopped asks only every 5 seconds.
const maxStandbySilence = 15

// IsLost reports whether the standby no longer asks its source, so that its report is outdated.
func (s KnownStandby) IsLost() bool { return s.SilentSeconds > maxStandbySilence }

// hiddenText replaces a text that only administrators may see.
const hiddenText = "only administrators see the details"

// Redacted returns a copy with only numbers and conditions. It has no addresses, paths or texts
// of errors. p may be nil.
func (p *SitePage) Redacted() *SitePage {
	if p == nil {
		return nil
	}

	shown := &SitePage{Role: p.Role, IsRedacted: true, EtcdPassedFork: p.EtcdPassedFork, Opening: hide(p.Opening)}
	if o := p.Other; o != nil {
		shown.Other = &OtherSite{
			Cluster: o.Cluster, Role: o.Role, SilentSeconds: o.SilentSeconds, Error: hide(o.Error),
			RefusesLogin: o.RefusesLogin,
		}
	}
	if p.Successor != nil {
		shown.Successor = &OtherSite{Cluster: p.Successor.Cluster}
	}
	if p.Missed != nil {
		shown.Missed = &MissedDeletions{Count: p.Missed.Count, HasGap: p.Missed.HasGap}
	}
	if p.Standby != nil {
		shown.Standby = new(p.Standby.redacted())
	}
	for _, s := range p.Standbys {
		shown.Standbys = append(shown.Standbys,
			KnownStandby{Cluster: s.Cluster, SilentSeconds: s.SilentSeconds, StandbyState: s.redacted()})
	}
	return shown
}

func hide(text string) string {
	if text == "" {
		return ""
	}
	return hiddenText
}

func (s *StandbyState) redacted() StandbyState {
	shown := StandbyState{
		Behind: s.Behind, LagSeconds: s.LagSeconds, NeedsCopy: s.NeedsCopy, IsRootOnly: s.IsRootOnly,
		IsSwitching: s.IsSwitching, Error: hide(s.Error), Stopped: hide(s.Stopped),
		GatewayError: hide(s.GatewayError),
	}
	if len(s.Risks) > 0 {
		shown.Risks = []string{hiddenText}
	}
	if len(s.LockOuts) > 0 {
		shown.LockOuts = []string{hiddenText}
	}
	return shown
}
