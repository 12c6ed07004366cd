package selfrepair

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"math"
	mathrand "math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/bulk"
	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/slots"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/wal"
)

const (
	// probeTimeout is how long a silent voter delays a repair, and so a start on the old engine.
	probeTimeout = 2 * time.Second

	// askTimeout is how long a voter may take to flush its engine and to deliver its offer.
	askTimeout = 30 * time.Second

	// maxResumptions is how often a broken transfer is resumed before another voter is asked, whose
	// files begin anew.
	maxResumptions = 3

	// A copy is current if its last round has taken less than currentAge. Each round fetches what
	// the source has written during the one before, and the member replays the rest from the log.
	currentAge = 2 * time.Second
	maxRounds  = 5
)

// OfferRequest asks a voter to deliver an offer to a member's stored peer URLs.
type OfferRequest struct {
	Cluster uint64 `json:"cluster,string"`
	Member  uint64 `json:"member,string"`
	Format  string `json:"format"`

	// Nonce comes back with the offer, and proves that the offer is from the voter that was asked.
	Nonce string `json:"nonce"`
}

// Delivery brings the offer for an OfferRequest.
type Delivery struct {
	Nonce string          `json:"nonce"`
	Offer snapshots.Offer `json:"offer"`
}

// TakeOffer accepts the offer for which this member waits. It handles peers.TakeOfferPath.
func (r *Repairer) TakeOffer(_ context.Context, d Delivery) (struct{}, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if d.Nonce == "" || d.Nonce != r.mu.nonce {
		return struct{}{}, errors.New("this member has not asked for the offer")
	}
	r.mu.offer = &d.Offer
	return struct{}{}, nil
}

// expectOffer sets the nonce of the next offer, and returns the offer for the previous nonce.
func (r *Repairer) expectOffer(nonce string) (previous *snapshots.Offer) {
	r.mu.Lock()
	defer r.mu.Unlock()
	previous = r.mu.offer
	r.mu.nonce, r.mu.offer = nonce, nil
	return previous
}

// attempt is one search for a copy of the data.
type attempt struct {
	*Repairer
	voters datadir.Voters

	// isServing is true while the member serves clients, which the attempt must not hold up.
	isServing bool

	// onOffer gets the index of each offer that is fetched. The entries after it must be kept.
	onOffer func(index uint64)
}

// owner returns the IDs that the raft log must have.
func owner(v datadir.Voters) wal.Metadata {
	return wal.Metadata{NodeID: v.Self.ID, ClusterID: v.Cluster}
}

// checkLog returns datadir.ErrUnsoundLog if no copy at all could be used.
func (a *attempt) checkLog() error {
	return a.dir.CheckExchange(owner(a.voters), state.Applied{Index: math.MaxUint64})
}

// fetchCopy fetches a current copy from the first voter that gives one, and builds its key index.
func (a *attempt) fetchCopy(ctx context.Context) (datadir.Exchange, error) {
	release, err := a.Fetcher.Acquire(ctx)
	if err != nil {
		return datadir.Exchange{}, err
	}
	defer release()

	sources, failures := a.findSources(ctx)
	for _, source := range sources {
		x, err := a.fetchCurrent(ctx, source)
		if err == nil || IsFinal(err) || ctx.Err() != nil {
			return x, err
		}
		failures = fmt.Errorf("%w; %s: %w", failures, source.Label(), err)
	}
	return datadir.Exchange{}, failures
}

// findSources returns the voters that answer and can offer files, and the error for the case that
// none does. The voter of the last attempt comes first, because its files need not be fetched
// again.
func (a *attempt) findSources(ctx context.Context) (sources []membership.Member, failures error) {
	results := chans.Gather(a.voters.Others, func(m membership.Member) error { return a.probe(ctx, m) })

	failures = errNoSource
	for i, m := range a.voters.Others {
		if results[i] != nil {
			failures = fmt.Errorf("%w; %s: %w", failures, m.Label(), results[i])
			continue
		}
		sources = append(sources, m)
	}

	mathrand.Shuffle(len(sources), func(i, j int) { sources[i], sources[j] = sources[j], sources[i] })
	last := a.Record().Source
	if i := slices.IndexFunc(sources, func(m membership.Member) bool { return m.ID == last }); i > 0 {
		sources[0], sources[i] = sources[i], sources[0]
	}
	return sources, failures
}

// fetchCurrent fetches offers of one voter until the copy is current.
func (a *attempt) fetchCurrent(ctx context.Context, source membership.Member) (x datadir.Exchange, err error) {
	for rounds, resumptions := 0, 0; ; {
		begun, work := time.Now(), a.Fetcher.Work.Load()
		x, err = a.fetchOffer(ctx, source)

		if err == nil {
			if rounds++; rounds == maxRounds || time.Since(begun) < currentAge {
				return x, nil
			}
			continue
		}
		hasProgressed := a.Fetcher.Work.Load() > work && a.dir.IncomingOrigin() != ""
		if resumptions++; !hasProgressed || resumptions > maxResumptions || ctx.Err() != nil {
			return x, err
		}

		// A request for an offer would wait much longer for a source that has frozen.
		if a.probe(ctx, source) != nil {
			return x, err
		}
	}
}

// probe returns an error unless a voter answers at once, and can offer files.
func (a *attempt) probe(ctx context.Context, m membership.Member) error {
	program, err := a.Fetcher.Client.WithTimeout(probeTimeout).AskProgram(ctx, m)
	return cmp.Or(err, program.CheckDolmen())
}

// fetchOffer asks a voter for an offer, fetches its files, and checks them.
func (a *attempt) fetchOffer(ctx context.Context, source membership.Member) (x datadir.Exchange, err error) {
	o, err := a.askOffer(ctx, source)
	if err != nil {
		return x, err
	}
	endOffer := sync.OnceFunc(func() { a.Fetcher.EndOffer(ctx, source.PeerURLs, o) })
	defer func() {
		endOffer()
		if err != nil {
			err = fmt.Errorf("%w: %w", errBadOffer, err)
		}
	}()

	record := a.Record()
	isWhole := o.Origin != record.CopyOrigin || o.Origin != a.dir.IncomingOrigin()
	if isWhole && isExhausted(record.Copies, time.Now()) {
		return x, ErrTooOften
	}
	a.onOffer(o.At.Index)
	if err := a.dir.CheckExchange(owner(a.voters), o.At); err != nil {
		return x, err
	}
	if isWhole {
		err := a.update(func(r *datadir.Repairs) { r.Source, r.CopyOrigin = source.ID, "" })
		if err != nil {
			return x, err
		}
	}

	if err := a.Fetcher.Fetch(ctx, source.PeerURLs, o, a.admit); err != nil {
		return x, err
	}
	endOffer()
	if isWhole {
		if err := a.countCopy(o.Origin); err != nil {
			return x, err
		}
	}

	// The checksums show only that the files are the source's. Its records may still be unreadable.
	x = datadir.Exchange{At: o.At, SourceTerm: o.Term}
	if err = a.checkPosition(x); err == nil {
		err = a.buildIndex(ctx)
	}
	if err != nil && ctx.Err() == nil {
		return x, errors.Join(err, a.discardCopy())
	}
	return x, err
}

// askOffer asks a voter for an offer, which it delivers to TakeOffer before it answers.
func (a *attempt) askOffer(ctx context.Context, source membership.Member) (*snapshots.Offer, error) {
	request := OfferRequest{
		Cluster: a.voters.Cluster, Member: a.voters.Self.ID, Format: a.Fetcher.Format, Nonce: rand.Text(),
	}
	a.expectOffer(request.Nonce)
	err := a.Fetcher.Client.WithTimeout(askTimeout).Call(ctx, source.PeerURLs, peers.AskOfferPath, request, nil)
	o := a.expectOffer("")
	if err == nil && o == nil {
		err = errors.New("its offer has not arrived")
	}
	return o, err
}

// checkRoom returns files.ErrNoRoom unless more bytes leave the disk its whole reserve.
func (r *Repairer) checkRoom(bytes int64) error {
	space, err := r.dir.Options.Space()
	room := space.DataRoom() - cmp.Or(space.DataReserve, space.Reserve)/files.FullShare
	if err == nil && bytes > room { // an unknown space is no reason to refuse
		return fmt.Errorf("%w: %s needs %s more", files.ErrNoRoom, r.dir.DataDir, units.FormatBytes(bytes-room))
	}
	return nil
}

// admit is checkRoom before each fetched file. If there is room, it records that the repair runs.
func (r *Repairer) admit(bytes int64) error {
	err := r.checkRoom(bytes)
	if err == nil {
		r.setState(protocol.RepairRuns, nil)
	}
	return err
}

// countCopy records that a whole copy has arrived.
func (r *Repairer) countCopy(origin string) error {
	return r.update(func(record *datadir.Repairs) {
		earlier := record.Copies[max(len(record.Copies)-maxDailyCopies+1, 0):]
		record.Copies, record.CopyOrigin = append(slices.Clone(earlier), time.Now()), origin
	})
}

// discardCopy removes the fetched files. The next attempt prefers no voter.
func (r *Repairer) discardCopy() error {
	return errors.Join(r.Fetcher.Discard(), r.update(func(record *datadir.Repairs) {
		record.Source, record.CopyOrigin, record.Exchange = 0, "", nil
	}))
}

// checkPosition returns datadir.ErrUnfitCopy unless the fetched files are complete, and are those
// of an exchange.
func (r *Repairer) checkPosition(x datadir.Exchange) error {
	at, _, err := r.Fetcher.ReadPosition()
	if err == nil && (at.Index != x.At.Index || at.Term != x.At.Term) {
		err = fmt.Errorf("it has index %d of term %d, and not %d of %d", at.Index, at.Term, x.At.Index, x.At.Term)
	}
	if err != nil {
		return fmt.Errorf("%w: %w", datadir.ErrUnfitCopy, err)
	}
	return nil
}

// buildIndex decodes each record of the fetched files, and saves their key index for the next
// start. It does nothing if an earlier round has saved one.
func (a *attempt) buildIndex(ctx context.Context) (err error) {
	if files.Exists(a.dir.Files, a.dir.IncomingIndexFile()) {
		return nil
	}
	defer func() {
		if err != nil { // the error must not pass for damage to this member's engine
			err = fmt.Errorf("%w: load it: %s", datadir.ErrUnfitCopy, describe(err))
		}
	}()

	eng, err := a.dir.OpenIncoming()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, eng.Close()) }()

	release := slots.Hold()
	defer release()
	c := a.State
	c.LoadOptions = a.chooseLoadOptions(ctx)
	loaded, err := state.Open(eng, c)
	if err != nil {
		return err
	}
	defer loaded.Close()

	v := loaded.AcquireView()
	defer v.Release()
	if err := files.WriteAtomic(a.dir.Files, a.dir.IncomingIndexFile(), v.KV.WriteIndex, nil); err != nil {
		a.Logger.Info("the start will read all revisions of the copy again", zap.Error(err))
	}
	return nil
}

// chooseLoadOptions returns the options that load a copy. A member that serves uses one goroutine,
// which rests under a CPU quota.
func (a *attempt) chooseLoadOptions(ctx context.Context) mvcc.LoadOptions {
	o := a.State.LoadOptions
	o.Parts = runtime.GOMAXPROCS(0)
	rest := func(int) error { return ctx.Err() }
	if a.isServing {
		pacer := new(bulk.Pacer)
		o.Parts, rest = 1, func(bytes int) error { return pacer.Add(ctx, bytes) }
	}
	o.Scanned = func(bytes int) error {
		a.Fetcher.Work.Add(int64(bytes))
		return rest(bytes)
	}
	return o
}
