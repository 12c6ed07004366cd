package selfrepair

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// The limits of the pause between two attempts.
const (
	minPause = time.Second
	maxPause = 30 * time.Second
)

// nextPause returns the pause after a failed attempt. It doubles, because an offer costs its source
// a flush. But a member that gets no offer at all must notice soon when a voter returns.
func nextPause(last time.Duration, failure error) time.Duration {
	if errors.Is(failure, errNoSource) && !errors.Is(failure, errBadOffer) {
		return minPause
	}
	return min(max(2*last, minPause), maxPause)
}

// ErrUnfinished means that an exchange of the engine has begun and has failed. The member must not
// start. The next start continues the exchange.
var ErrUnfinished = errors.New("the exchange of the damaged engine is unfinished")

// FinishExchange exchanges the engine if the record says so. It needs no other member. Neither the
// engine nor the raft log may be open. It gives up an exchange that turns out to be impossible.
func (r *Repairer) FinishExchange() error {
	record := r.Record()
	x := record.Exchange
	if x == nil {
		return nil
	}

	// The files may have changed since they were recorded: a member takes snapshots while it stops.
	voters, err := r.dir.ReadVoters()
	if err != nil {
		err = fmt.Errorf("%w: read the list of voters: %w", datadir.ErrUnfitCopy, err)
	} else if r.dir.HasIncoming() {
		err = r.checkPosition(*x)
	}
	if err == nil {
		err = r.dir.ExchangeEngine(owner(voters), *x)
	}

	if errs.IsAny(err, datadir.ErrUnfitCopy, datadir.ErrUnsoundLog) {
		r.Logger.Warn("cannot use the fetched copy", zap.Error(err))
		err = r.discardCopy()
	} else if err == nil {
		err = r.recordRepaired(record)
	}
	if err != nil {
		return fmt.Errorf("%w: %w", ErrUnfinished, err)
	}
	return nil
}

// recordRepaired ends the repair that a record describes.
func (r *Repairer) recordRepaired(was datadir.Repairs) error {
	r.Logger.Warn("repaired the engine with the files of another member; check this machine's disk and memory",
		zap.String("damage", was.Damage.Reason), zap.Stringer("remote-peer-id", types.ID(was.Source)),
		zap.Uint64("index", was.Exchange.At.Index))
	return r.update(func(record *datadir.Repairs) {
		clearDamage(record)
		record.Count, record.Scrubbed = record.Count+1, ""
		record.Last = datadir.Repaired{
			Time: time.Now(), Reason: was.Damage.Reason, Source: was.Source, Index: was.Exchange.At.Index,
		}
	})
}

// RepairAtStart replaces a damaged engine by the files of another voter. TakeOffer must be served.
// If no voter gives its files, RepairAtStart asks again for as long as patience, which may be 0.
//
// After ErrUnfinished the member must not start. After other errors the old engine is unchanged.
func (r *Repairer) RepairAtStart(ctx context.Context, patience time.Duration) error {
	voters, err := r.checkAllowed()
	if err != nil {
		return err
	}
	reporter := &snapshots.Reporter{
		Client: r.Fetcher.Client, Cluster: voters.Cluster, Member: voters.Self.ID, Work: r.Fetcher.Work,
		Voters: func() []membership.Member { return voters.Others },
	}
	a := &attempt{Repairer: r, voters: voters, onOffer: reporter.Index.Store}
	if err := a.checkLog(); err != nil {
		return err
	}
	r.Logger.Warn("the engine is damaged; fetching the files of another member",
		zap.String("damage", r.Record().Damage.Reason), telemetry.WaitsFor("a copy of the data, to repair the engine"))

	// The reports make the voters keep their logs, and keep the leader from replacing this member.
	ctx, cancel := context.WithCancel(ctx)
	var reporting sync.WaitGroup
	defer reporting.Wait()
	defer cancel()
	reporting.Go(func() { _ = reporter.Run(ctx) })

	var pause time.Duration
	for end := time.Now().Add(patience); ; {
		err := a.fetchAndExchange(ctx)
		if err == nil || errors.Is(err, ErrUnfinished) {
			return err
		}
		r.setObstacle(err)
		pause = nextPause(pause, err)
		if IsFinal(err) || time.Until(end) < pause || !deadline.Sleep(ctx, pause) {
			return err
		}
	}
}

func (a *attempt) fetchAndExchange(ctx context.Context) error {
	x, err := a.fetchCopy(ctx)
	if err != nil {
		return err
	}
	if err := a.update(func(r *datadir.Repairs) { r.Exchange = &x }); err != nil {
		return err
	}
	if err := a.FinishExchange(); err != nil || !a.IsDamaged() {
		return err
	}
	return datadir.ErrUnfitCopy
}
