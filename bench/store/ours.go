package main

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// openEngine opens an engine with a member's default options.
func openEngine(name, dir string) (engine.Engine, error) {
	m := memoryShares()
	return engines.Open(name, dir, engine.Options{BlockCache: m.BlockCache, MemTables: m.MemTables})
}

// memoryShares returns the division of this machine's memory that a member uses.
func memoryShares() machine.Budget { return machine.DivideMemory(0, machine.ReadMemory(os.DirFS("/"))) }

// loadStore builds the store as a member does: from the engine's data and from the key index that
// was written at the last close.
func loadStore(eng engine.Engine, index string) (_ *mvcc.Store, err error) {
	o := mvcc.LoadOptions{Parts: runtime.GOMAXPROCS(0), Run: runConcurrently}
	o.MaxValueBytes = memoryShares().Values
	file, err := os.Open(index)
	switch {
	case err == nil:
		defer func() { err = errors.Join(err, file.Close()) }()
		size, err := file.Seek(0, io.SeekEnd)
		if err != nil {
			return nil, err
		}
		o.IndexFile = io.NewSectionReader(file, 0, size)
		var refused error
		o.IndexRefused = func(err error) { refused = err }
		s, err := mvcc.Load(eng, o)
		return s, errors.Join(err, refused)
	case !errors.Is(err, fs.ErrNotExist):
		return nil, err
	}
	return mvcc.Load(eng, o)
}

// runConcurrently runs tasks concurrently, as a member does while it loads.
func runConcurrently(tasks []func()) {
	var all sync.WaitGroup
	for _, task := range tasks {
		all.Go(task)
	}
	all.Wait()
}

// Values that a member uses: the number of transactions in a turn under load, and the pace of a
// compaction. As in a member, this engine syncs only on request, while the store of etcd syncs
// every 100 ms.
const (
	turnSize    = 100
	removeBatch = 1000
	removePause = 10 * time.Millisecond
)

// dolmenStore is the store of internal/state/mvcc on an engine.
type dolmenStore struct {
	eng   engine.Engine
	store *mvcc.Store
	view  atomic.Pointer[mvcc.View]
	batch *engine.Batch
	// index is the path of the key index.
	index string
	// waiting is the number of transactions in the current turn.
	waiting int
	// begun and ended count reads. There is at most one read at a time.
	begun, ended atomic.Int64
}

func openDolmen(name, dir string) (store, error) {
	machine.TuneMalloc() // as dolmen does at its start
	eng, err := openEngine(name, filepath.Join(dir, "engine"))
	if err != nil {
		return nil, err
	}
	index := filepath.Join(dir, "index")
	s, err := loadStore(eng, index)
	if err != nil {
		return nil, errors.Join(err, eng.Close())
	}
	o := &dolmenStore{eng: eng, store: s, batch: &engine.Batch{}, index: index}
	o.publish()
	return o, nil
}

// publish makes a committed turn readable and begins the next one.
func (s *dolmenStore) publish() {
	s.waiting = 0
	s.batch.Reset()
	s.view.Store(s.store.Publish())
	s.store.BeginTurn(s.batch, 0)
}

func (s *dolmenStore) put(key, value []byte) error {
	txn := s.store.BeginTxn()
	if _, err := txn.Put(key, value, 0); err != nil {
		return err
	}
	return s.endTxn(txn)
}

func (s *dolmenStore) delete(key []byte) error {
	txn := s.store.BeginTxn()
	if err := txn.DeleteRange(key, nil, nil); err != nil {
		return err
	}
	return s.endTxn(txn)
}

func (s *dolmenStore) endTxn(txn *mvcc.Txn) error {
	txn.End()
	if s.waiting++; s.waiting < turnSize {
		return nil
	}
	return s.commit()
}

func (s *dolmenStore) commit() error {
	if err := s.eng.Commit(s.batch); err != nil {
		return err
	}
	s.publish()
	return nil
}

func (s *dolmenStore) flush() error { return errors.Join(s.commit(), s.eng.Flush()) }

func (s *dolmenStore) dropHistory() error {
	now := time.Unix(0, 0)
	s.store.DropOldRoots(now)
	s.store.DropOldRoots(now.Add(time.Hour))
	return s.commit()
}

func (s *dolmenStore) revision() int64 { return s.store.CurrentRevision() }

func (s *dolmenStore) count(in keyRange, revision int64) (int, error) {
	res, err := s.rangeKeys(mvcc.RangeOptions{Key: in.from, End: in.to, Revision: revision, CountOnly: true})
	return int(res.Count), err
}

func (s *dolmenStore) readRange(in keyRange, revision int64, limit int) (keys, count int, err error) {
	res, err := s.rangeKeys(mvcc.RangeOptions{Key: in.from, End: in.to, Revision: revision, Limit: int64(limit)})
	return len(res.KVs), int(res.Count), err
}

func (s *dolmenStore) rangeKeys(r mvcc.RangeOptions) (mvcc.RangeResult, error) {
	s.begun.Add(1)
	defer s.ended.Add(1)
	return s.view.Load().Range(r)
}

// compact compacts as a member does: a goroutine computes the checksum of the compacted revisions,
// and the store's owner removes some revisions at intervals between its turns.
func (s *dolmenStore) compact() (step func() (bool, error), err error) {
	if err := s.store.Compact(s.store.CurrentRevision()); err != nil {
		return nil, err
	}
	if err := s.commit(); err != nil {
		return nil, err
	}
	before := s.begun.Load() // reads that began before may use a view from before the compaction
	c, _ := s.store.BeginRemoval()
	sum, err := s.view.Load().NewCompactionHash(c)
	if err != nil {
		return nil, err
	}
	hashed := make(chan error, 1)
	go func() { hashed <- errors.Join(computeHash(sum), sum.Close()) }()
	last, summed := time.Now(), false
	return func() (bool, error) {
		select {
		case err := <-hashed:
			if summed = true; err != nil {
				return false, err
			}
		default:
		}
		if time.Since(last) < removePause || s.ended.Load() < before {
			return false, nil
		}
		done := s.store.RemoveCompacted(removeBatch, summed)
		err := s.commit()
		last = time.Now()
		return done.Done, err
	}, nil
}

// computeHash computes the checksum at a member's pace.
func computeHash(sum *mvcc.CompactionHash) error {
	pause := time.NewTicker(removePause)
	defer pause.Stop()
	for {
		if _, done, err := sum.AddRevisions(removeBatch); done || err != nil {
			return err
		}
		<-pause.C
	}
}

func (s *dolmenStore) close() error {
	err := s.commit()
	st, ok := s.eng.(engine.StableScanner)
	if inMemory := ok && st.StableScan(); err == nil && !inMemory {
		err = s.writeIndex()
	}
	return errors.Join(err, s.eng.Close())
}

func (s *dolmenStore) writeIndex() error {
	v := s.view.Load()
	if v.FinishedCompaction() != v.CompactedRevision() {
		return nil // the next start reads all revisions, as a member's does
	}
	file, err := os.Create(s.index)
	if err != nil {
		return err
	}
	return errors.Join(v.WriteIndex(file), file.Sync(), file.Close())
}
