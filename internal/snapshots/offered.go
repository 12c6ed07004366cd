package snapshots

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// This file has both ends of a raft snapshot whose data is an Offer.

// offerMagic precedes the JSON of an offer in a snapshot.
const offerMagic = "DOLMEN offer\n"

// FormatRequest asks a member which files it takes from the sender of a snapshot.
type FormatRequest struct {
	From uint64 `json:"from,string"`
}

// takesFiles reports whether this member can offer its files to another one.
func (s *Sender) takesFiles(ctx context.Context, m membership.Member) bool {
	if s.Offers == nil || !s.Faults().Allow(membership.GivesFiles) {
		return false
	}
	format, err := s.AskFormat(ctx, m)
	return err == nil && format == s.Offers.Format()
}

// openOffer returns a snapshot whose data is an offer for a member.
func (s *Sender) openOffer(to uint64) (*PeerSnapshot, error) {
	h, err := s.Offers.Hold(to)
	if err != nil {
		return nil, err
	}
	text, err := json.Marshal(h.Offer)
	if err != nil {
		h.Close()
		return nil, err
	}
	text = append([]byte(offerMagic), text...)

	// The receiver reads only the checksum, so the members need not be those of the files.
	v := s.State.AcquireView()
	defer v.Release()
	data, err := etcdfile.EncodeMembers(v.Members, sha256.Sum256(text))
	if err != nil {
		h.Close()
		return nil, err
	}

	s.Offers.Publish(h)
	return &PeerSnapshot{
		ReadCloser: io.NopCloser(bytes.NewReader(text)),
		Size:       int64(len(text)),
		Packing:    peers.Packing{UnpackedBytes: sumSizes(h.Files), RefusedByEtcd: true},
		Message: &raftpb.Snapshot{Data: data, Metadata: &raftpb.SnapshotMetadata{
			Index: &h.At.Index, Term: &h.At.Term, ConfState: h.At.ConfState,
		}},
		offer: h,
	}, nil
}

// endOffer releases the files of a snapshot, if it has any.
func (s *Sender) endOffer(snapshot *PeerSnapshot) {
	if snapshot.offer != nil {
		s.Offers.endIf(func(h *HeldOffer) bool { return h == snapshot.offer })
	}
}

// readOffer returns the offer in the file of a snapshot, or nil if the file has another format.
func readOffer(path string) (*Offer, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }() // it is only read

	magic := make([]byte, len(offerMagic))
	if n, _ := io.ReadFull(f, magic); string(magic[:n]) != offerMagic {
		return nil, nil
	}
	o := &Offer{}
	if err := json.NewDecoder(f).Decode(o); err != nil {
		return nil, fmt.Errorf("%w: its offer cannot be read: %w", ErrRefused, err)
	}
	return o, nil
}

// offerFailures decides when a receiver asks for a packed snapshot instead of files. That is the
// way out if offers fail again at the same place, as when it cannot connect to the sender.
type offerFailures struct {
	mu      sync.Mutex
	origin  string // of the last offer, if that has failed
	missing int64  // the bytes that it lacked at its end
	isStuck bool
}

// record records the outcome of an offer.
func (f *offerFailures) record(origin string, missing int64, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err == nil || errors.Is(err, files.ErrNoRoom) { // a packed snapshot needs more room
		origin = ""
	}
	f.isStuck = origin != "" && origin == f.origin && missing >= f.missing
	f.origin, f.missing = origin, missing
}

// takeStuck reports whether the next snapshot should be packed. The one after it may be an offer.
func (f *offerFailures) takeStuck() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	isStuck := f.isStuck
	if isStuck {
		f.isStuck, f.missing = false, math.MaxInt64
	}
	return isStuck
}

// ChooseFormat returns the format of the files that this member takes from a sender, or "" if it
// wants a packed snapshot. It handles peers.FileFormatPath.
func (r *Receiver) ChooseFormat(_ context.Context, request FormatRequest) (string, error) {
	// A member that lags may not know its leader yet.
	if r.Fetcher == nil || len(r.FindURLs(request.From)) == 0 || r.offerFailures.takeStuck() {
		return "", nil
	}
	return r.Fetcher.Format, nil
}

// stageOffer fetches the files of an offer into a staged engine. m is the message of the snapshot.
func (r *Receiver) stageOffer(ctx context.Context, m *raftpb.Message, o *Offer) (_ engine.Engine, err error) {
	begun, meta := time.Now(), m.GetSnapshot().GetMetadata()
	if r.Fetcher == nil {
		return nil, fmt.Errorf("%w: this member's engine opens no files of another one", ErrRefused)
	}
	release, err := r.Fetcher.Acquire(ctx)
	if err != nil {
		return nil, err
	}
	defer release()
	defer func() {
		r.lastFetch.Store(time.Now().UnixNano())
		fetched, total := r.Fetcher.Progress()
		r.offerFailures.record(o.Origin, total-fetched, err)
	}()

	r.Logger.Info("applying snapshot of another member: fetching its files",
		zap.Stringer("remote-peer-id", types.ID(m.GetFrom())), zap.Uint64("snapshot-index", meta.GetIndex()),
		zap.Int64("bytes", sumSizes(o.Files)))
	admit := func(bytes int64) error { return r.AdmitSnapshot(bytes, bytes) }
	if err := r.Fetcher.Fetch(ctx, r.FindURLs(m.GetFrom()), o, admit); err != nil {
		return nil, err
	}

	// An engine that serves would stop this member if it found damage, so the files are only read
	// until they are checked.
	if err := r.verifyFetched(meta); err != nil {
		return nil, errors.Join(err, r.Fetcher.Dir.RemoveIncoming())
	}
	eng, err := r.Fetcher.Dir.StageIncoming(meta.GetIndex(), r.Fatal)
	if err != nil {
		return nil, err
	}
	r.Logger.Info("received a snapshot of another member", zap.Uint64("snapshot-index", meta.GetIndex()),
		zap.Duration("took", time.Since(begun)))
	return eng, nil
}

// verifyFetched is verifyContents for the fetched files.
func (r *Receiver) verifyFetched(meta *raftpb.SnapshotMetadata) error {
	at, members, err := r.Fetcher.ReadPosition()
	if err != nil {
		return fmt.Errorf("%w: %w", ErrRefused, err)
	}
	c := &etcdfile.Contents{}
	c.Index, c.Term, c.Conf, c.Members = at.Index, at.Term, at.ConfState, members
	return verifyContents(meta, c)
}

// ReadPosition opens the fetched files, and returns their position and the number of members in
// them. Its error never wraps engine.ErrCorrupt. The caller must have called Acquire.
func (f *Fetcher) ReadPosition() (at state.Applied, members int, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("read the fetched files: %v", engine.WithoutAdvice(err)) //nolint:errorlint // see errBadFile
		}
	}()
	eng, err := f.Dir.OpenIncoming()
	if err != nil {
		return at, 0, err
	}
	defer func() { err = errors.Join(err, eng.Close()) }()
	sn, err := eng.Snapshot()
	if err != nil {
		return at, 0, err
	}
	defer func() { err = errors.Join(err, sn.Close()) }()

	if at, err = state.SnapshotApplied(sn); err != nil {
		return at, 0, err
	}
	const anyLearners = 0 // the limit applies only to changes
	table, err := membership.Load(sn, anyLearners)
	if err != nil {
		return at, 0, err
	}
	return at, len(table.CurrentView().Members()), nil
}

// leftoverAge is how long fetched files stay for a transfer that may resume.
const leftoverAge = 10 * time.Minute

// discardLeftovers removes fetched files that no transfer has used for leftoverAge, unless a repair
// needs them.
func (r *Receiver) discardLeftovers(now time.Time) {
	last := r.lastFetch.Load()
	if r.Fetcher == nil || last == 0 || now.Sub(time.Unix(0, last)) < leftoverAge || r.IsRepairing() {
		return
	}
	select {
	case r.Fetcher.slot <- struct{}{}:
		defer func() { <-r.Fetcher.slot }()
	default:
		return
	}

	r.lastFetch.Store(0)
	if err := r.Fetcher.Discard(); err != nil {
		r.Logger.Warn("could not remove the files of an unfinished transfer", zap.Error(err))
	}
}
