package prefixes

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// recordOverhead is the most that a revision takes besides its key and value: its engine key, and
// the other fields of its KeyValue.
const recordOverhead = 64

// limitedPut is a put into a prefix that has a limit.
type limitedPut struct {
	key  []byte
	size int64 // of key, value and recordOverhead

	// copiesValue is true for a put with ignore_value, whose size omits the value that it stores.
	copiesValue bool

	// group counts the key. It is nil if the prefix has no data yet. prefixLen is the length of the
	// prefix in key, and 0 if the prefix shares the root of its rule.
	group           *group
	rule, prefixLen int
}

func (p *limitedPut) valueSize() int64 { return p.size - int64(len(p.key)) - recordOverhead }

// comparePrefix orders puts so that those with a common limit are adjacent.
func (p *limitedPut) comparePrefix(other *limitedPut) int {
	return cmp.Or(cmp.Compare(p.rule, other.rule), bytes.Compare(p.key[:p.prefixLen], other.key[:other.prefixLen]))
}

// Admit checks the puts of a request against the limits of their prefixes. It returns a *LimitError
// if they exceed one. It judges a transaction by the puts of all its branches, because this member
// may lag, and so cannot tell which branch will run. If the Flight is not nil, the caller must end
// it.
//
// The check needs counts that are nearly up to date. So Admit first waits until the keys are
// counted, and until the prefixes have room for another write in flight. It then has the errors of
// flights.await.
//
// who is the user that sends the request. If that user lacks the permission to write one of the
// limited keys, Admit accepts the request, which is rejected when it is applied. So such a user
// learns nothing about the prefix, and cannot use up its rate. A refusal tells the usage of the
// prefix only to a user with access to all of its keys. reserved is the memory in bytes that the
// request holds for its response.
func (t *Tracker) Admit(
	ctx context.Context, req *pb.InternalRaftRequest, who auth.Identity, users *auth.View, reserved int64,
) (*Flight, error) {
	for {
		tab := t.current.Load()
		rules := t.rulesOf(tab)
		if rules == nil {
			return nil, nil
		}

		var room [2]limitedPut // spares a small request an allocation
		puts := appendRequest(room[:0], rules, req)
		if len(puts) == 0 || isCertainlyDenied(puts, who, users) {
			return nil, nil
		}
		if tab != nil {
			tab.findGroups(puts)
		}
		sortPuts(puts)

		var memory int64 // only needed for a wait
		if request.MayBlock(ctx) {
			memory = int64(proto.Size(req)) + reserved + waiterOverhead
		}
		flight, err := t.flights.begin(ctx, memory, rules, puts, int64(t.live.Load().MaxRequestBytes))
		switch {
		case err != nil:
			return nil, err
		case tab == nil && flight == nil: // the prefixes have only rates, which need not wait for the count
			return nil, nil
		case tab == nil || tab != t.current.Load(): // a count has ended meanwhile, or has become void
			flight.End(Settled)
			continue
		}

		tab.refreshGroups(puts)
		if r := t.judge(tab, puts); r != nil {
			flight.End(Settled)
			return nil, t.recordRefusal(r, who, users)
		}
		return flight, nil
	}
}

// rulesOf returns the rules of a table. For nil, it returns those by which the keys will be
// counted.
func (t *Tracker) rulesOf(tab *table) *prefix.Rules {
	if tab == nil {
		return t.live.Load().PrefixLimits
	}
	return tab.rules
}

// isCertainlyDenied reports whether the applier will reject puts for lack of a permission. That is
// not certain if the user's token is newer than the permissions that this member knows.
func isCertainlyDenied(puts []limitedPut, who auth.Identity, users *auth.View) bool {
	if who.Revision > users.Revision() {
		return false
	}
	for i := range puts {
		if users.CheckAccess(who, puts[i].key, nil, auth.Write) != nil {
			return true
		}
	}
	return false
}

// recordRefusal counts a refusal, and returns it as the user may see it.
func (t *Tracker) recordRefusal(r *LimitError, who auth.Identity, users *auth.View) *LimitError {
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

// appendRequest appends the puts of a request whose prefixes have a limit.
func appendRequest(puts []limitedPut, rules *prefix.Rules, req *pb.InternalRaftRequest) []limitedPut {
	if req.Put != nil {
		return appendPut(puts, rules, req.Put)
	}
	return appendTxn(puts, rules, req.Txn)
}

// appendPut appends a put if its prefix has a limit.
func appendPut(puts []limitedPut, rules *prefix.Rules, r *pb.PutRequest) []limitedPut {
	key := r.GetKey()
	rule, length := rules.Match(key)
	if rule == prefix.NoRule || rules.List()[rule].Limit == (prefix.Limit{}) {
		return puts
	}

	size := int64(len(key) + len(r.GetValue()) + recordOverhead)
	return append(puts, limitedPut{
		key: key, size: size, copiesValue: r.GetIgnoreValue(), rule: rule, prefixLen: length,
	})
}

// appendTxn is appendPut for all puts of a transaction, also of nested ones. r may be nil.
func appendTxn(puts []limitedPut, rules *prefix.Rules, r *pb.TxnRequest) []limitedPut {
	for _, branch := range [...][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
		for _, op := range branch {
			if put := op.GetRequestPut(); put != nil {
				puts = appendPut(puts, rules, put)
			} else if txn := op.GetRequestTxn(); txn != nil {
				puts = appendTxn(puts, rules, txn)
			}
		}
	}
	return puts
}

// findGroups sets the group of each put, and clears prefixLen if that is the root of its rule.
func (t *table) findGroups(puts []limitedPut) {
	for i := range puts {
		p := &puts[i]
		name := p.key[:p.prefixLen]
		p.group = t.find(name)
		if root := &t.ruleRoots[p.rule]; p.group == nil && root.takesKeysOf(name) {
			p.group, p.prefixLen = root, 0
		}
	}
}

// refreshGroups looks up the groups again that may have been added or removed since findGroups.
func (t *table) refreshGroups(puts []limitedPut) {
	for i := range puts {
		if p := &puts[i]; p.prefixLen > 0 && (p.group == nil || p.group.bytes.Load() == 0) {
			p.group = t.find(p.key[:p.prefixLen])
		}
	}
}

// sortPuts sorts by prefix and then by key. Of several puts of one key, the largest comes first,
// because sumAdditions counts only the first.
func sortPuts(puts []limitedPut) {
	if len(puts) > 1 {
		slices.SortFunc(puts, func(a, b limitedPut) int {
			return cmp.Or(a.comparePrefix(&b), bytes.Compare(a.key, b.key), cmp.Compare(b.size, a.size))
		})
	}
}

// judge checks the sorted puts of a request against the limits of their prefixes, and returns nil
// if they pass. It checks the rates last, so that a request that is refused for its size uses up no
// rate.
func (t *Tracker) judge(tab *table, puts []limitedPut) *LimitError {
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
