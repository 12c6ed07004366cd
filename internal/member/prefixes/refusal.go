package prefixes

import (
	"fmt"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// kind is the reason of a refusal.
type kind int

const (
	kindBytes   kind = iota // new keys or larger values would exceed the limit on bytes
	kindHistory             // old revisions alone exceed the limit on bytes
	kindKeys
	kindRate
	numKinds
)

// String returns the name of the kind in metrics.
func (k kind) String() string { return [numKinds]string{"bytes", "old_revisions", "keys", "rate"}[k] }

// reason returns the kind as clients know it.
func (k kind) reason() refusal.Reason {
	return [numKinds]refusal.Reason{refusal.PrefixBytes, refusal.PrefixBytes, refusal.PrefixKeys, refusal.Rate}[k]
}

// LimitError is the error for a request that exceeds a limit.
type LimitError struct {
	kind kind
	rule prefix.Rule

	// name is the prefix. It is empty if the prefix has no group of its own. All such prefixes of a
	// rule are counted together in the rule's root group, and share one limit.
	name string

	// has is the usage of the prefix, and added that of the request, in the unit of kind.
	has, added int64

	// isGrowth is true if larger values exceed the bytes, and not new keys. has then omits the old
	// revisions.
	isGrowth bool

	// advisesCompaction is the result of isCompactionEnough for new keys that exceed the bytes.
	advisesCompaction bool

	// roomWithin is the result of predictRoom.
	roomWithin time.Duration

	// hidesUsage keeps the usage of the prefix out of the message, also where the advice would
	// imply it. It is set for a user who lacks access to some keys of the prefix.
	hidesUsage bool
}

// refuse returns the refusal of a put, and counts it for its group.
func (t *table) refuse(p *limitedPut, k kind, has, added int64) *LimitError {
	if g := p.group; g != nil {
		g.refused.Add(1)
		if k == kindBytes {
			g.wanted.Store(added)
		}
	}
	return &LimitError{kind: k, rule: t.rules.List()[p.rule], name: string(p.key[:p.prefixLen]), has: has, added: added}
}

// isCompactionEnough reports whether a compaction alone is the right advice for new keys of a size.
// It must make room for them. It must also be worth the history that it destroys, by the rule that
// "dolmen status" uses.
func isCompactionEnough(limit *prefix.Limit, has mvcc.Usage, added int64) bool {
	u := protocol.PrefixUsage{Bytes: has.Bytes, OldBytes: has.OldBytes, Keys: has.Keys, Limit: limit}
	return u.GainsByCompaction() && has.Bytes-has.OldBytes+added <= limit.Bytes
}

// isVisibleTo reports whether a user may read or write all keys that the usage is about.
func (r *LimitError) isVisibleTo(who auth.Identity, users *auth.View) bool {
	if r.name == "" {
		return users.CheckAdmin(who) == nil
	}
	end := []byte(r.name)
	end[len(end)-1]++ // it is a slash
	return users.CheckAccess(who, []byte(r.name), end, auth.Write) == nil ||
		users.CheckAccess(who, []byte(r.name), end, auth.Read) == nil
}

// Error implements error.
func (r *LimitError) Error() string { return refusal.Message(r.explain()) }

// Unwrap returns the error for the client, which has the reason.
func (r *LimitError) Unwrap() error {
	cause, advice := r.explain()
	return refusal.New(r.kind.reason(), cause, advice)
}

// explain returns the cause of the refusal, and advice for the user. Neither text may resemble
// etcd's "database space exceeded": operators would then defragment, which does not help here.
func (r *LimitError) explain() (cause, advice string) {
	subject := "prefix " + prefix.Escape(r.name)
	if r.name == "" { // the limit is shared by the rule's prefixes that have no group of their own
		subject = "the group of further prefixes " + r.rule.Pattern
	}
	limit := r.rule.Limit
	maxBytes := prefix.Limit{Bytes: limit.Bytes} // prints as in a rule, such as "64MiB"

	const compact = "compact to remove all old revisions"
	var problem, usage string
	switch {
	case r.isGrowth:
		problem = fmt.Sprintf("has no room for larger values within its limit of %s", maxBytes)
		usage = fmt.Sprintf(": it has %s without old revisions, and the request adds %s", units.FormatBytes(r.has),
			units.FormatBytes(r.added))
		advice = "delete or shrink values there"
		if r.added > limit.Bytes {
			advice = "write less data there"
		}
	case r.kind == kindBytes:
		problem = fmt.Sprintf("has no room for new keys within its limit of %s", maxBytes)
		usage = fmt.Sprintf(": it has %s, and the request adds %s", units.FormatBytes(r.has),
			units.FormatBytes(r.added))
		switch {
		case r.added > limit.Bytes: // the request would not fit into an empty prefix
			advice = "write less data there"
		case r.advisesCompaction && !r.hidesUsage: // with hidesUsage, this advice would reveal too much
			advice = compact
		default:
			advice = "delete keys there and compact"
		}
	case r.kind == kindHistory:
		problem = fmt.Sprintf("has more old revisions than its limit of %s", maxBytes)
		usage = ": they take " + units.FormatBytes(r.has)
		advice = compact
	case r.kind == kindKeys:
		problem = fmt.Sprintf("has no room for new keys within its limit of %d keys", limit.Keys)
		usage = fmt.Sprintf(": it has %d, and the request adds %d", r.has, r.added)
		advice = "delete keys there"
		if r.added > limit.Keys {
			advice = "write fewer keys there"
		}
	default: // kindRate
		problem = fmt.Sprintf("gets more writes than its limit of %d a second", limit.Rate)
		advice = "try again later"
	}

	if r.roomWithin > 0 && (r.kind == kindHistory || !r.hidesUsage) { // it implies much history
		advice = fmt.Sprintf("wait at most %v for the automatic compaction to make room",
			(r.roomWithin + time.Second - 1).Truncate(time.Second))
	}
	if r.hidesUsage {
		usage = ""
	}
	return fmt.Sprintf("dolmen: %s %s%s", subject, problem, usage), advice + ", or raise --prefix-limits"
}
