package state

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// A full copy of a standby's source goes through the log in chunks, which the engine keeps beside
// the old data. So each member has the whole copy when it reaches the entry that installs it. The
// member then builds a new engine from the chunks, as it does from a snapshot.

// ErrInstallsCopy is the error of Apply if InstallsCopy is true for its first entry.
var ErrInstallsCopy = errors.New("state: a new copy of the standby's source has replaced all data")

func chunkKey(sequence uint64) []byte {
	return binary.BigEndian.AppendUint64(engine.TableKey(engine.TableCluster, []byte(site.ChunkPrefix)), sequence)
}

// chunksEnd is above the keys of all chunks.
func chunksEnd() []byte { return chunkKey(1 << 63) }

func isChunkKey(key []byte) bool {
	return key[0] == engine.TableCluster && bytes.HasPrefix(key[1:], []byte(site.ChunkPrefix))
}

// countChunks returns the number of chunks in an engine.
func countChunks(sn engine.Snapshot) (n uint64, err error) {
	err = sn.Scan(chunkKey(0), chunksEnd(), false, func(_, _ []byte) bool {
		n++
		return true
	})
	return n, err
}

// LiveBytes returns QuotaBytes plus the size of the chunks. A defragmentation cannot free those,
// and would take the room that the new engine needs.
func (s *State) LiveBytes() int64 {
	v := s.views.newest.Load()
	return v.QuotaBytes + int64(v.chunks)*site.ChunkBytes
}

// storeChunk applies a site.Chunk. A state without clients never installs a copy, and so keeps none.
func (s *State) storeChunk(e *site.Entry) error {
	if e.Sequence == 0 {
		s.discardChunks()
	}
	if e.Sequence != s.chunks || s.cfg.Unobserved {
		return site.ErrOutdated
	}
	s.batch.Put(chunkKey(s.chunks), bytes.Clone(e.Body))
	s.chunks++
	return nil
}

func (s *State) discardChunks() {
	for i := range s.chunks {
		s.batch.Delete(chunkKey(i))
	}
	s.chunks = 0
}

// InstallsCopy reports whether the next entry replaces all data. The applier must then call
// WriteCopy and Reload in place of Apply.
func (s *State) InstallsCopy(next *Entry) bool {
	if !site.IsEntry(next.Data) {
		return false
	}
	e, err := site.DecodeEntry(next.Data)
	isWhole := e.Sequence == s.chunks || s.cfg.Unobserved
	return err == nil && e.Kind == site.Install && e.Guard == s.site.Version && isWhole
}

// WriteCopy fills an empty engine with the state after an entry that installs a copy, and flushes
// it. Members and alarms stay those of this cluster.
func (s *State) WriteCopy(into engine.Engine, install *Entry) (err error) {
	e, err := site.DecodeEntry(install.Data)
	if err != nil {
		return err
	}
	sn, err := s.eng.Snapshot()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, sn.Close()) }()

	// The tables from the members to the cluster are adjacent, and include the chunks.
	var own, copied engine.Batch
	var writeErr error
	err = sn.Scan([]byte{engine.TableMember}, []byte{engine.TableCluster + 1}, false, func(key, value []byte) bool {
		if !isChunkKey(key) {
			own.Put(bytes.Clone(key), bytes.Clone(value))
			return true
		}
		// Each record gets its own memory, because the memory engine keeps it.
		writeErr = site.ReadPairs(value, func(k, v []byte) { copied.Put(bytes.Clone(k), bytes.Clone(v)) })
		if writeErr == nil {
			writeErr = into.Commit(&copied)
		}
		copied.Reset()
		return writeErr == nil
	})
	if err = errors.Join(err, writeErr); err != nil {
		return fmt.Errorf("write the copy of the source: %w", err)
	}

	own.Put(site.EngineKey(), bytes.Clone(e.Body))
	own.Put(appliedKey, Applied{Index: install.Index, Term: install.Term}.encode(s.encodedConfState))
	if err := into.Commit(&own); err != nil {
		return err
	}
	return into.Flush()
}
