package prefixes

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/refusal"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// recordOverhead is the most that a revision takes besides its key and value: its engine key, and
// the other fields of its KeyValue.
const recordOverhead = 64

// limitedPut is a put into a prefix that has a limit.
type limitedPut struct {
	key  []byte
	size int64

	// group counts the key. It is nil if the prefix has no data yet. prefixLen is the length of the
	// prefix in key, and 0 if the prefix shares the root of its rule.
	group           *group
	rule, prefixLen int
}

// comparePrefix orders puts so that those with a common limit are adjacent.
func (p *limitedPut) comparePrefix(other *limitedPut) int {
	return cmp.Or(cmp.Compare(p.rule, other.rule), bytes.Compare(p.key[:p.prefixLen], other.key[:other.prefixLen]))
}

// Admit checks the puts of a request against the limits of their prefixes. It returns a *Refusal if
// they exceed one, and does not block. It judges a transaction by the puts of all its branches,
// because this member may lag, and so cannot tell which branch will run.
//
// who is the user that sends the request. If that user lacks the permission to write one of the
// limited keys, Admit returns nil, and the request is rejected when it is applied. So such a user
// learns nothing about the prefix, and cannot use up its rate. A refusal tells the usage of the
// prefix only to a user with access to all of its keys.
func (t *Tracker) Admit(req *pb.InternalRaftRequest, who auth.Identity, users *auth.View) error {
	tab := t.current.Load()
	if tab == nil || tab.rules == nil {
		return nil
	}

	var room [2]limitedPut // spares a small request an allocation
	puts := room[:0]
	if req.Put != nil {
		puts = tab.appendPut(puts, req.Put)
	} else if req.Txn != nil {
		puts = tab.appendTxn(puts, req.Txn)
	}
	for i := range puts {
		if users.CheckAccess(who, puts[i].key, nil, auth.Write) != nil {
			return nil
		}
	}

	r := t.judge(tab, puts)
	if r == nil {
		return nil
	}
	t.refusals[r.kind].Add(1)
	t.lastRefusal.Store(r)
	if !users.Enabled() || r.isVisibleTo(who, users) {
		return r
	}

	// Hide the usage in a copy, because r is shared through lastRefusal, from which it is logged.
	censored := *r
	censored.hidesUsage = true
	return &censored
}

// appendPut appends a put if its prefix has a limit.
func (t *table) appendPut(puts []limitedPut, r *pb.PutRequest) []limitedPut {
	key := r.GetKey()
	rule, length := t.rules.Match(key)
	if rule == prefix.NoRule || *t.ruleRoots[rule].limit == (prefix.Limit{}) {
		return puts
	}

	g := t.find(key[:length])
	if root := &t.ruleRoots[rule]; g == nil && root.takesKeysOf(key[:length]) {
		g, length = root, 0
	}
	size := int64(len(key) + len(r.GetValue()) + recordOverhead)
	return append(puts, limitedPut{key: key, size: size, group: g, rule: rule, prefixLen: length})
}

// appendTxn is appendPut for all puts of a transaction, also of nested ones.
func (t *table) appendTxn(puts []limitedPut, r *pb.TxnRequest) []limitedPut {
	for _, branch := range [...][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
		for _, op := range branch {
			if put := op.GetRequestPut(); put != nil {
				puts = t.appendPut(puts, put)
			} else if txn := op.GetRequestTxn(); txn != nil {
				puts = t.appendTxn(puts, txn)
			}
		}
	}
	return puts
}

// judge checks the puts of a request against the limits of their prefixes, and returns nil if they
// pass. It sorts puts. It checks the rates last, so that a request that is refused for its size
// uses up no rate.
func (t *Tracker) judge(tab *table, puts []limitedPut) *Refusal {
	if len(puts) > 1 {
		// Sort by prefix and then by key. Of several puts of one key, the largest comes first,
		// because sumNewKeys counts only the first.
		slices.SortFunc(puts, func(a, b limitedPut) int {
			return cmp.Or(a.comparePrefix(&b), bytes.Compare(a.key, b.key), cmp.Compare(b.size, a.size))
		})
	}

	for from := 0; from < len(puts); {
		to := prefixEnd(puts, from)
		if r := t.judgeSize(tab, puts[from:to]); r != nil {
			return r
		}
		from = to
	}

	// Each prefix with a limit on the rate has a token bucket, from which the request takes one
	// token. If a bucket is empty, the request returns the tokens that it has taken from others.
	for from := 0; from < len(puts); from = prefixEnd(puts, from) {
		// The bucket is in g. A prefix without data has no g yet, so its rate is not limited.
		if g := puts[from].group; g != nil && g.limit.Rate > 0 && !g.takeToken(t.uptime()) {
			returnTokens(puts[:from])
			return tab.refuse(&puts[from], kindRate, 0, 0)
		}
	}
	return nil
}

// returnTokens undoes takeToken for the prefixes of puts. Otherwise the retries of a transaction
// that one prefix refuses would use up the rates of its other prefixes.
func returnTokens(puts []limitedPut) {
	for from := 0; from < len(puts); from = prefixEnd(puts, from) {
		if g := puts[from].group; g != nil && g.limit.Rate > 0 {
			g.refilledAt.Add(-int64(g.tokenInterval()))
		}
	}
}

// prefixEnd returns the position after the puts that have the prefix of puts[from].
func prefixEnd(puts []limitedPut, from int) int {
	to := from + 1
	for to < len(puts) && puts[to].comparePrefix(&puts[from]) == 0 {
		to++
	}
	return to
}

// judgeSize checks puts against the limits on bytes and keys of their common prefix, and returns
// nil if they pass. puts must be sorted by key, with the largest put of each key first.
//
// Only new keys have to fit, so a full prefix still accepts updates. But if its old revisions alone
// exceed the limit on bytes, all puts are refused.
func (t *Tracker) judgeSize(tab *table, puts []limitedPut) *Refusal {
	first := &puts[0]
	limit := tab.ruleRoots[first.rule].limit
	var has mvcc.Usage // zero if the prefix has no data yet
	if g := first.group; g != nil {
		has = g.usage()
	}

	// A limit of 0 means no limit. Adding nothing is allowed even if the prefix is over its limit.
	exceeds := func(used, extra, most int64) bool { return most > 0 && extra > 0 && used+extra > most }

	// Usually the puts fit even if all keys are new, and the keys need not be looked up. The old
	// revisions are then within the limit too, because has.Bytes includes them.
	var atMost mvcc.Usage
	for i := range puts {
		atMost.Bytes += puts[i].size
		atMost.Keys++
	}
	if !exceeds(has.Bytes, atMost.Bytes, limit.Bytes) && !exceeds(has.Keys, atMost.Keys, limit.Keys) {
		return nil
	}

	// Updates need not fit, but each leaves an old revision behind. Without this check they could
	// make the prefix grow without bound.
	if limit.Bytes > 0 && has.OldBytes > limit.Bytes {
		return tab.refuse(first, kindHistory, has.OldBytes, 0)
	}

	// Look up which keys are new, and check only those.
	added := t.sumNewKeys(puts)
	switch {
	case exceeds(has.Keys, added.Keys, limit.Keys):
		return tab.refuse(first, kindKeys, has.Keys, added.Keys)
	case exceeds(has.Bytes, added.Bytes, limit.Bytes):
		r := tab.refuse(first, kindBytes, has.Bytes, added.Bytes)
		r.fitsCompacted = !exceeds(has.Bytes-has.OldBytes, added.Bytes, limit.Bytes)
		return r
	}
	return nil
}

// sumNewKeys returns the usage of those puts whose keys do not exist. puts must be sorted by key.
// Of several puts of one key, only the first counts.
func (t *Tracker) sumNewKeys(puts []limitedPut) (added mvcc.Usage) {
	v := t.state.AcquireView()
	defer v.Release()

	for i := range puts {
		if i > 0 && bytes.Equal(puts[i].key, puts[i-1].key) {
			continue
		}
		// Counting at the current revision reads only the index, and cannot fail.
		if res, _ := v.KV.Range(mvcc.RangeOptions{Key: puts[i].key, CountOnly: true}); res.Count == 0 {
			added.Bytes += puts[i].size
			added.Keys++
		}
	}
	return added
}

func (g *group) usage() mvcc.Usage {
	return mvcc.Usage{Bytes: g.bytes.Load(), OldBytes: g.oldBytes.Load(), Keys: g.keys.Load()}
}

// tokenInterval returns the time between two writes at the rate of the group.
func (g *group) tokenInterval() time.Duration { return time.Second / time.Duration(g.limit.Rate) }

// takeToken counts a write for the rate of the group, unless that is used up. The writes of one
// second may come at once. It is the algorithm of limit.RateLimiter, without its lock and its map.
func (g *group) takeToken(now time.Duration) bool {
	each := g.tokenInterval()
	for {
		was := g.refilledAt.Load()
		refilledAt := max(time.Duration(was), now) + each
		if refilledAt-now > time.Second {
			return false
		}
		if g.refilledAt.CompareAndSwap(was, int64(refilledAt)) {
			return true
		}
	}
}

// kind is the reason of a refusal.
type kind int

const (
	kindBytes   kind = iota // new keys would exceed the limit on bytes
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

// Refusal is the error for a request that exceeds a limit.
type Refusal struct {
	kind kind
	rule prefix.Rule

	// name is the prefix. It is empty if the prefix has no group of its own. All such prefixes of a
	// rule are counted together in the rule's root group, and share one limit.
	name string

	// has is the usage of the prefix, and added that of the request, in the unit of kind.
	has, added int64

	// fitsCompacted says that a compaction alone makes room for the bytes of the request.
	fitsCompacted bool

	// hidesUsage keeps the usage of the prefix out of the message, also where the advice would
	// imply it. It is set for a user who lacks access to some keys of the prefix.
	hidesUsage bool
}

// refuse returns the refusal of a put, and counts it for its group.
func (t *table) refuse(p *limitedPut, k kind, has, added int64) *Refusal {
	if g := p.group; g != nil {
		g.refused.Add(1)
		if k == kindBytes {
			g.wanted.Store(added)
		}
	}
	return &Refusal{kind: k, rule: t.rules.List()[p.rule], name: string(p.key[:p.prefixLen]), has: has, added: added}
}

// isVisibleTo reports whether a user may read or write all keys that the usage is about.
func (r *Refusal) isVisibleTo(who auth.Identity, users *auth.View) bool {
	if r.name == "" {
		return users.CheckAdmin(who) == nil
	}
	end := []byte(r.name)
	end[len(end)-1]++ // it is a slash
	return users.CheckAccess(who, []byte(r.name), end, auth.Write) == nil ||
		users.CheckAccess(who, []byte(r.name), end, auth.Read) == nil
}

// Error implements error.
func (r *Refusal) Error() string { return refusal.Message(r.explain()) }

// Unwrap returns the error for the client, which has the reason.
func (r *Refusal) Unwrap() error {
	cause, advice := r.explain()
	return refusal.New(r.kind.reason(), cause, advice)
}

// explain returns the cause of the refusal, and advice for the user. Neither text may resemble
// etcd's "database space exceeded": operators would then defragment, which does not help here.
func (r *Refusal) explain() (cause, advice string) {
	subject := "prefix " + prefix.Escape(r.name)
	if r.name == "" { // the limit is shared by the rule's prefixes that have no group of their own
		subject = "the group of further prefixes " + r.rule.Pattern
	}
	limit := r.rule.Limit
	maxBytes := prefix.Limit{Bytes: limit.Bytes} // prints as in a rule, such as "64MiB"

	const compact = "compact to remove all old revisions"
	var problem, usage string
	switch r.kind {
	case kindBytes:
		problem = fmt.Sprintf("has no room for new keys within its limit of %s", maxBytes)
		usage = fmt.Sprintf(": it has %s, and the request adds %s", prefix.FormatSize(r.has),
			prefix.FormatSize(r.added))
		switch {
		case r.added > limit.Bytes: // the request would not fit into an empty prefix
			advice = "write less data there"
		case r.fitsCompacted && !r.hidesUsage: // with hidesUsage, this advice would reveal too much
			advice = compact
		default:
			advice = "delete keys there and compact"
		}
	case kindHistory:
		problem = fmt.Sprintf("has more old revisions than its limit of %s", maxBytes)
		usage = ": they take " + prefix.FormatSize(r.has)
		advice = compact
	case kindKeys:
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

	if r.hidesUsage {
		usage = ""
	}
	return fmt.Sprintf("dolmen: %s %s%s", subject, problem, usage), advice + ", or raise --prefix-limits"
}
