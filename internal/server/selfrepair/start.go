package selfrepair

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/protocol"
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

// startPatience is how long a member whose engine does not open asks for a copy. It then tries its
// engine again, which an operator may have put back.
const startPatience = time.Minute

// Open opens a member. It first repairs an engine that is known to be damaged, and also one that
// fails to open. Without a source, it starts on the old engine if that opens. repair calls
// RepairIfDue, and open passes its error through RecordFailedStart.
func Open[M any](
	ctx context.Context, repair func(patience time.Duration) (obstacle, err error), open func() (*M, error),
) (*M, error) {
	for patience := time.Duration(0); ; patience = startPatience {
		obstacle, err := repair(patience)
		if err != nil {
			return nil, err
		}

		m, err := open()
		due, isDue := errors.AsType[*repairableError](err)
		switch {
		case !isDue:
			return m, err
		case IsFinal(obstacle):
			return nil, fmt.Errorf("%w; it is not repaired: %w", due.error, obstacle)
		case ctx.Err() != nil:
			return nil, errors.Join(ctx.Err(), due.recorded)
		}
	}
}

// repairableError is the error of a start that has failed on a damaged engine, and has recorded
// that.
type repairableError struct {
	error
	recorded error // wraps ErrDue
}

// RecordFailedStart returns the error of a start, marked for Open if a repair can overcome it. r
// may be nil.
func (r *Repairer) RecordFailedStart(failure error) error {
	if r == nil || !IsDamage(failure) || r.WouldForce() {
		return failure
	}
	recorded := r.RecordFailure(failure)
	if errors.Is(recorded, ErrDue) {
		return &repairableError{failure, recorded}
	}
	return recorded
}

// HasWork reports whether a data directory has a record of damage, or of an exchange.
func HasWork(dir datadir.Options) bool {
	record, _ := dir.ReadRepairs() // New warns
	return record.Damage.Engine != "" || record.Exchange != nil
}

// RepairIfDue repairs an engine that is recorded as damaged. serve begins to serve NewHandlers at
// the member's stored URLs. obstacle says why the old engine is still in place. After an error the
// member must not start. r may be nil.
func (r *Repairer) RepairIfDue(
	ctx context.Context, patience time.Duration, serve func(peerURLs []string) (io.Closer, error),
) (obstacle, err error) {
	if r == nil {
		return nil, nil
	}
	if err := r.finishExchange(); err != nil || !r.IsDamaged() || r.WouldForce() {
		return nil, err
	}

	voters, _ := r.dir.ReadVoters() // repairAtStart reports the error
	server, err := serve(voters.Self.PeerURLs)
	if err != nil {
		return nil, err
	}
	obstacle = r.repairAtStart(ctx, patience)
	if err := cmp.Or(server.Close(), ctx.Err()); err != nil {
		return nil, err
	}
	if errors.Is(obstacle, ErrUnfinished) {
		return nil, obstacle
	}
	return obstacle, nil
}

// NewHandlers returns the handlers of a member that repairs its engine at a start. The member is
// alive, and refuses all other requests with a status that makes callers try again.
func (r *Repairer) NewHandlers() (peer, others *http.ServeMux) {
	refuse := func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, "this member repairs its engine; try again", http.StatusServiceUnavailable)
	}
	peer, others = http.NewServeMux(), http.NewServeMux()
	peer.HandleFunc("/", refuse)
	peer.Handle("POST "+peers.TakeOfferPath, peers.HandleCall(r.TakeOffer))

	others.HandleFunc("/", refuse)
	others.HandleFunc("GET /livez", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	others.HandleFunc("GET "+protocol.RepairPath, func(w http.ResponseWriter, _ *http.Request) {
		const isAdministrator = false                          // the users are in the engine
		_ = json.NewEncoder(w).Encode(r.Page(isAdministrator)) // the caller may be gone
	})
	return peer, others
}

// ErrUnfinished means that an exchange of the engine has begun and has failed. The member must not
// start. The next start continues the exchange.
var ErrUnfinished = errors.New("the exchange of the damaged engine is unfinished")

// finishExchange exchanges the engine if the record says so. It needs no other member. Neither the
// engine nor the raft log may be open. It gives up an exchange that turns out to be impossible.
func (r *Repairer) finishExchange() error {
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

// repairAtStart replaces a damaged engine by the files of another voter. TakeOffer must be served.
// If no voter gives its files, repairAtStart asks again for as long as patience, which may be 0.
//
// After ErrUnfinished the member must not start. After other errors the old engine is unchanged.
func (r *Repairer) repairAtStart(ctx context.Context, patience time.Duration) error {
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
	stopReports := chans.Start(ctx, func(ctx context.Context) { _ = reporter.Run(ctx) })
	defer stopReports()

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
	if err := a.finishExchange(); err != nil || !a.IsDamaged() {
		return err
	}
	return datadir.ErrUnfitCopy
}
