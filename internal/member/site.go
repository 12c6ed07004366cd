package member

import (
	"cmp"
	"context"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// CommitSiteEntries proposes entries in order, waits until they are applied, and returns the first
// error or rejection. Unless term is 0, they enter the log only while this member leads in it.
// --max-request-bytes does not apply.
func (pr *Proposer) CommitSiteEntries(ctx context.Context, term uint64, entries ...site.Entry) error {
	if err := ctx.Err(); err != nil {
		return err
	}

	ended := make(resultChan, len(entries))
	for i := range entries {
		id := pr.nextRequestID()
		data := state.EncodeSiteEntry(&entries[i], id)
		c := &call{data: data, begun: time.Now(), ctx: ctx, proposer: ended}
		err := pr.submitEntry(id, c, consensus.Proposal{Type: raftpb.EntryNormal, Data: data, Term: term})
		if err != nil {
			return err
		}
	}

	for range entries {
		select {
		case a := <-ended:
			if err := cmp.Or(a.err, a.result.Err); err != nil {
				return err
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// AwaitState returns when isReached is true. It calls isReached again after each applied turn.
func (r *Reader) AwaitState(ctx context.Context, isReached func() bool) error {
	for {
		index := r.applied.Load()
		if isReached() {
			return nil
		}
		if err := r.awaitIndex(ctx, index+1); err != nil {
			return err
		}
	}
}

// CheckWritable returns a site.RoleError at a standby or a fenced site. It first catches up,
// because the client may know of a take-over that this member has not applied.
func (r *Reader) CheckWritable(ctx context.Context) error {
	if r.cfg.State.Site().ServesAll() {
		return nil
	}
	if !request.MayBlock(ctx) {
		return request.ErrWouldBlock
	}

	ctx, cancel := context.WithTimeout(ctx, r.cfg.ElectionTimeout)
	defer cancel()
	_ = r.ReadIndex(ctx) // without a quorum, the last known role is the best answer
	return r.cfg.State.Site().CheckWritable()
}

// balancerTime is how long a load balancer may need to notice a switch: two health checks and their
// round trips.
const balancerTime = 3 * time.Second

// delayAfterSwitch returns the error of a renewal, but not within balancerTime after this site has
// become the standby. A load balancer then closes the connection first, and the client retries at the
// other site. Patroni takes a refusal for the loss of its lock, and stops PostgreSQL.
func (l *Lessor) delayAfterSwitch(ctx context.Context, err error) error {
	if err == nil || !request.MayBlock(ctx) {
		return err
	}
	if r := l.State.Site(); r.Role == site.Standby && r.Epoch > 0 {
		deadline.Sleep(ctx, min(balancerTime, balancerTime-time.Since(r.Since))) // Since is of another clock
	}
	return err
}

// installCopy applies the first entry, which replaces all data by a copy of the standby's source.
func (a *Applier) installCopy(b consensus.Batch, entries []state.Entry) error {
	e := &entries[0]
	install := func() error {
		fill := func(into engine.Engine) error { return a.State.WriteCopy(into, e) }
		return a.InstallCopy(e, fill)
	}
	return a.replaceState(install, func() {
		if len(entries) == 1 {
			a.Consensus.BatchApplied(b, nil)
		}
		outcome := state.Outcome{ID: state.EntryID(e.Data), Result: request.Result{Index: e.Index}}
		a.Proposer.pending.answerApplied([]state.Outcome{outcome}, a.checkKept())
	})
}

// updateSite passes a new record of the site to the parts that depend on it.
func (a *Applier) updateSite(r *site.Record) error {
	if r == a.site {
		return nil
	}
	a.site = r
	if !r.Exists() {
		return nil
	}
	a.Expiry.Suspend(!r.IsWritable(), time.Now(), a.ElectionTimeout)
	a.SiteChanged(r)
	return a.MarkAsSite() // the record may have come in a snapshot
}

func isSiteEntry(e state.Entry) bool { return site.IsEntry(e.Data) }
