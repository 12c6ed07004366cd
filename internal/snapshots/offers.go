package snapshots

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
)

// Offer describes files that a member holds for another one. Its token gives access to all data, so
// an offer may be sent only to a peer URL that the cluster has stored for that member.
type Offer struct {
	Token  string        `json:"token"`
	Format string        `json:"format"` // see engine.Driver.FileFormat
	Origin string        `json:"origin"` // see engine.HeldFiles
	Files  []OfferedFile `json:"files"`

	// At is the position of the files in the raft log.
	At state.Applied `json:"at"`

	// Term is the raft term that the sender had after it had chosen the files.
	Term uint64 `json:"term"`
}

// OfferedFile is a file of an Offer.
type OfferedFile struct {
	Name string `json:"name"`
	Size int64  `json:"size"`

	// IsTable is true for a file that never changes, and has checksums. Other files have a CRC.
	IsTable bool   `json:"table,omitempty"`
	CRC     uint32 `json:"crc,omitempty"`
}

func sumSizes(files []OfferedFile) (bytes int64) {
	for _, f := range files {
		bytes += f.Size
	}
	return bytes
}

// FileRequest names an offer, and the files of it that the sender wants.
type FileRequest struct {
	Token string   `json:"token"`
	Names []string `json:"names,omitempty"`
}

// OffersConfig configures Offers.
type OffersConfig struct {
	Source
	Verify engine.TableVerifier
	Term   func() uint64 // the present raft term

	// OnSent is called for each part of a file that has left for a member.
	OnSent func(member uint64)

	// OnDamage is called if one of this member's files turns out to be damaged.
	OnDamage func(error)
}

// Offers holds the files that this member has offered, and serves them. Any goroutine may use it.
type Offers struct {
	OffersConfig

	mu struct {
		sync.Mutex
		published map[string]*HeldOffer // by token; nil after the end of Run
	}
}

// NewOffers returns Offers, whose Run must be called.
func NewOffers(c OffersConfig) *Offers {
	s := &Offers{OffersConfig: c}
	s.mu.published = map[string]*HeldOffer{}
	return s
}

// HeldOffer is an offer with its open files.
type HeldOffer struct {
	Offer
	member uint64
	files  *engine.HeldFiles

	// Offers.mu guards these fields.
	fetches  int // in flight
	lastUsed time.Time
}

// Close releases the files of an offer that was not published.
func (h *HeldOffer) Close() { _ = h.files.Close() } // they were only read

// offerTimeout is how long an offer lasts while nothing is fetched.
const offerTimeout = time.Minute

// maxHoldAttempts bounds the attempts to hold files between two flushes. Holding takes a few
// milliseconds, and the engine flushes a few times a second at most.
const maxHoldAttempts = 20

var (
	errNoFiles = errors.New("this kind of engine offers no files")
	errNoOffer = errors.New("the offer has ended")
)

// Format returns the format of the files that this member can offer, "" if its engine has none.
func (s *Offers) Format() string {
	eng, unpin := s.Engine.PinCurrent()
	defer unpin()
	if holder := engine.FindFileHolder(eng); holder != nil {
		return holder.FileFormat()
	}
	return ""
}

// Hold flushes the engine, and holds its files for a member. The caller must close or publish the
// offer.
func (s *Offers) Hold(member uint64) (*HeldOffer, error) {
	eng, unpin := s.Engine.PinCurrent()
	defer unpin()
	holder := engine.FindFileHolder(eng)
	if holder == nil {
		return nil, errNoFiles
	}

	files, at, err := holdDurable(eng, holder)
	if errors.Is(err, engine.ErrCorrupt) {
		s.OnDamage(err)
	}
	if err != nil {
		return nil, fmt.Errorf("hold the files of the engine: %w", err)
	}

	o := Offer{Token: rand.Text(), Format: holder.FileFormat(), Origin: files.Origin, At: at, Term: s.Term()}
	for name, table := range files.Tables {
		o.Files = append(o.Files, OfferedFile{Name: name, Size: table.Size, IsTable: true})
	}
	for name, content := range files.Others {
		o.Files = append(o.Files, OfferedFile{Name: name, Size: int64(len(content)), CRC: crc32.ChecksumIEEE(content)})
	}
	return &HeldOffer{Offer: o, member: member, files: files}, nil
}

// holdDurable flushes an engine, and returns its files with their position in the raft log.
func holdDurable(eng engine.Engine, holder engine.FileHolder) (*engine.HeldFiles, state.Applied, error) {
	for range maxHoldAttempts {
		if err := eng.Flush(); err != nil {
			return nil, state.Applied{}, err
		}
		before, err := state.DurableApplied(eng)
		if err != nil {
			return nil, state.Applied{}, err
		}
		files, err := holder.HoldFiles()
		if err != nil {
			return nil, state.Applied{}, err
		}

		// The position is that of the files unless another flush has ended meanwhile. A part of a
		// large entry would need the rest from the log.
		after, err := state.DurableApplied(eng)
		if err == nil && after.Index == before.Index && after.PartialRevision == 0 {
			return files, after, nil
		}
		if err := errors.Join(err, files.Close()); err != nil {
			return nil, state.Applied{}, err
		}
	}
	return nil, state.Applied{}, errors.New("the engine flushes without a pause")
}

// Publish lets the files of an offer be fetched. It ends the earlier offer for the same member.
func (s *Offers) Publish(h *HeldOffer) {
	s.endIf(func(other *HeldOffer) bool { return other.member == h.member })

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.published == nil {
		h.Close()
		return
	}
	h.lastUsed = time.Now()
	s.mu.published[h.Token] = h
}

// End releases the files of an offer. It handles peers.EndOfferPath.
func (s *Offers) End(_ context.Context, r FileRequest) (struct{}, error) {
	s.endIf(func(h *HeldOffer) bool { return h.Token == r.Token })
	return struct{}{}, nil
}

// endIf releases the offers that match. Their fetches in flight fail.
func (s *Offers) endIf(matches func(*HeldOffer) bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for token, h := range s.mu.published {
		if matches(h) {
			h.Close()
			delete(s.mu.published, token)
		}
	}
}

// Run releases the offers that are unused or that fill the disk, and all offers when ctx ends.
func (s *Offers) Run(ctx context.Context) error {
	deadline.Every(ctx, checkInterval, func(now time.Time) {
		s.endIf(func(h *HeldOffer) bool {
			return (h.fetches == 0 && now.Sub(h.lastUsed) > offerTimeout) || s.wastesScarceSpace(h)
		})
	})

	s.mu.Lock()
	defer s.mu.Unlock()
	for _, h := range s.mu.published {
		h.Close()
	}
	s.mu.published = nil
	return nil
}

// wastesScarceSpace reports whether the disk is nearly full, and an offer holds a table that the
// engine has given up. The receiver continues with a new offer.
func (s *Offers) wastesScarceSpace(h *HeldOffer) bool {
	if s.CheckSpace() == nil {
		return false
	}
	eng, unpin := s.Engine.PinCurrent()
	defer unpin()
	inUse := engine.FindFileHolder(eng).ListTables()
	for _, held := range h.files.Tables {
		if !slices.Contains(inUse, held.Table) {
			return true
		}
	}
	return false
}

// countFetch changes the number of fetches of an offer. It returns the offer, or nil if it has
// ended.
func (s *Offers) countFetch(token string, change int) *HeldOffer {
	s.mu.Lock()
	defer s.mu.Unlock()
	h := s.mu.published[token]
	if h != nil {
		h.fetches, h.lastUsed = h.fetches+change, time.Now()
	}
	return h
}

// Send writes the requested files to w, one after the other. It handles peers.FetchFilesPath. The
// data ends early if a table is damaged.
func (s *Offers) Send(ctx context.Context, r FileRequest, w io.Writer) error {
	h := s.countFetch(r.Token, 1)
	if h == nil {
		return errNoOffer
	}
	defer s.countFetch(r.Token, -1)

	out := &streamWriter{ctx: ctx, to: w, now: time.Now, onSent: func() { s.OnSent(h.member) }}
	var err error
	for _, name := range r.Names {
		if err = s.sendFile(ctx, h, name, out); err != nil {
			break
		}
	}
	if err = errors.Join(err, out.Close()); err != nil {
		s.Logger.Warn("could not send files of the engine to another member",
			zap.Stringer("remote-peer-id", types.ID(h.member)), zap.Error(err))
	}
	return nil
}

func (s *Offers) sendFile(ctx context.Context, h *HeldOffer, name string, w io.Writer) error {
	table, isTable := h.files.Tables[name]
	if !isTable {
		_, err := w.Write(h.files.Others[name])
		return err
	}

	err := s.Verify(ctx, table.File, table.Size, w)
	if errors.Is(err, engine.ErrCorrupt) {
		err = fmt.Errorf("file %s: %w", table.Path, err)
		s.OnDamage(err)
	}
	return err
}
