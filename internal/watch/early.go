package watch

import (
	"bytes"
	"container/list"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// This file decides when a watch with CreateRequest.ProgressNotify needs a notification before its
// interval has passed. Stream.reportProgress decides whether it may get one.
//
// kube-apiserver serves a consistent read from a cache that follows the watch of a directory, such
// as "/registry/pods/". It learns the current revision from a probe: a linearizable read of the key
// "/registry/pods", on the connection of the watch. Then it waits until the watch has reported that
// revision. It requests progress for that, but at most once in 100 ms. So there are three rules:
//
//   - A probe triggers one notification (Hub.NoteRead).
//   - If the probes go to other members and reads wait, the watch follows the revision until the
//     client may send its next request (Stream.followAfterRequest).
//   - A compaction triggers one notification, so that a quiet watch can resume
//     (Hub.notifyAfterCompaction).

const (
	// followTime is how long a watch follows the revision after a progress request. It exceeds
	// kube-apiserver's pause between two requests.
	followTime = 120 * time.Millisecond

	// followGap is the pause that each notification of a following watch adds before the next
	// round. So a member sends about 1,000 of them a second at most.
	followGap = time.Millisecond

	// probeLead is how long after a probe a progress request counts as part of the same read.
	probeLead = 50 * time.Millisecond

	// waitMemory is how long progress requests start following after a read has had to wait.
	// Following after every request would cost kube-apiserver much CPU time for nothing.
	waitMemory = 10 * time.Second

	// maxStreamDirectories bounds the directory watches of a stream, and so the work of a progress
	// request. Further watches get early notifications only after a compaction.
	maxStreamDirectories = 256

	// maxProbedWatches bounds the watches that one probe looks at.
	maxProbedWatches = 8
)

// directoryKey identifies a directory on a connection.
type directoryKey struct {
	connection any
	name       string // without the final slash
}

// directoryWatch is a watch of exactly one directory that wants progress notifications.
type directoryWatch struct {
	w       *watcher
	key     directoryKey
	element *list.Element // in directories.watches

	// Guarded by Stream.mu: the times of the last probe, of the last progress request, and of the
	// last request that showed a waiting read.
	probedAt, requestedAt, waitedAt time.Time
}

// directories finds the directory watches for a probe. It has its own lock, so that a read never
// waits for dispatching. Lock order: Stream.mu, directories.mu.
type directories struct {
	count   atomic.Int64
	mu      sync.RWMutex
	watches map[directoryKey]*list.List // of *directoryWatch, newest first
}

// SetConnection names the client's connection, for Hub.NoteRead. The value must be comparable. A
// stream without a connection gets early notifications only after a compaction. SetConnection must
// be called before Create.
func (s *Stream) SetConnection(connection any) { s.connection = connection }

// addDirectory registers a new watcher if it watches exactly one directory. Stream.mu is held.
func (s *Stream) addDirectory(w *watcher) {
	name, endsInSlash := strings.CutSuffix(w.span.lo, "/")
	isDirectory := endsInSlash && w.span.hi == name+"0" // '0' is the byte after '/'
	if !isDirectory || s.connection == nil || len(s.mu.directories) == maxStreamDirectories {
		return
	}
	d := &directoryWatch{w: w, key: directoryKey{s.connection, name}}
	s.mu.directories = append(s.mu.directories, d)

	all := &s.hub.directories
	all.mu.Lock()
	defer all.mu.Unlock()
	if all.watches[d.key] == nil {
		all.watches[d.key] = list.New()
	}
	d.element = all.watches[d.key].PushFront(d)
	all.count.Add(1)
}

// removeDirectory undoes addDirectory. Hub.mu and Stream.mu are held.
func (s *Stream) removeDirectory(w *watcher) {
	i := slices.IndexFunc(s.mu.directories, func(d *directoryWatch) bool { return d.w == w })
	if i < 0 {
		return
	}
	d := s.mu.directories[i]
	s.mu.directories = slices.Delete(s.mu.directories, i, i+1)
	delete(s.hub.mu.following, w)

	all := &s.hub.directories
	all.mu.Lock()
	defer all.mu.Unlock()
	all.watches[d.key].Remove(d.element)
	if all.watches[d.key].Len() == 0 {
		delete(all.watches, d.key)
	}
	all.count.Add(-1)
}

// find appends the newest watches of a directory to buf, as far as it has capacity.
func (all *directories) find(connection any, name []byte, buf []*directoryWatch) []*directoryWatch {
	all.mu.RLock()
	defer all.mu.RUnlock()
	if watches := all.watches[directoryKey{connection, string(name)}]; watches != nil {
		for e := watches.Front(); e != nil && len(buf) < cap(buf); e = e.Next() {
			buf = append(buf, e.Value.(*directoryWatch))
		}
	}
	return buf
}

// HasDirectoryWatches reports whether NoteRead can have an effect.
func (h *Hub) HasDirectoryWatches() bool { return h.directories.count.Load() > 0 }

// NoteRead tells the hub that a client has learned the current revision from a read of a key. If
// the connection watches the directory of that name, the newest such watch that is behind gets one
// progress notification. NoteRead waits neither for dispatching nor for a client.
func (h *Hub) NoteRead(connection any, key []byte) {
	var buf [maxProbedWatches]*directoryWatch
	for _, d := range h.directories.find(connection, bytes.TrimSuffix(key, []byte("/")), buf[:0]) {
		current, _ := h.history.Revisions()
		s := d.w.stream
		s.mu.Lock()
		d.probedAt = time.Now()
		isNotified := s.notifyEarly(d.w, current)
		s.mu.Unlock()
		if isNotified {
			return
		}
	}
}

// followAfterRequest makes the directory watches of the stream follow the revision after a progress
// request, if a recent read of their client has had to wait. Hub.mu is held.
func (s *Stream) followAfterRequest() {
	now := time.Now()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, d := range s.mu.directories {
		// A request that comes as early as the client allows, and without a probe, belongs to a
		// read that another member has answered, and that has waited since.
		if now.Sub(d.requestedAt) < followTime && now.Sub(d.probedAt) > probeLead {
			d.waitedAt = now
		}
		d.requestedAt = now

		if now.Sub(d.waitedAt) < waitMemory {
			s.hub.mu.following[d.w] = now.Add(followTime)
			s.hub.hasFollowing.Store(true)
		}
	}
}

// notifyFollowing gives one round of notifications to the following watches that are behind. It
// returns a channel that fires when the next round may begin, or nil if that may begin at once.
func (h *Hub) notifyFollowing() <-chan time.Time {
	if !h.hasFollowing.Load() {
		return nil
	}

	now, pause := time.Now(), time.Duration(0)
	h.mu.Lock()
	defer h.mu.Unlock()
	for w, until := range h.mu.following {
		w.stream.mu.Lock()
		if now.After(until) {
			delete(h.mu.following, w)
		} else if w.stream.notifyEarly(w, h.dispatchedTo()) {
			pause += followGap
		}
		w.stream.mu.Unlock()
	}
	h.hasFollowing.Store(len(h.mu.following) > 0)

	if pause == 0 {
		return nil
	}
	return time.After(pause)
}

// notifyAfterCompaction gives one notification to each watch that is behind, once for each
// compaction. A client resumes a watch after the last revision that it has seen, which would
// otherwise be compacted if the watch is quiet.
func (h *Hub) notifyAfterCompaction() {
	_, compacted := h.history.Revisions()
	if compacted == h.notifiedCompaction || compacted > h.dispatchedTo() { // a Publish follows
		return
	}
	h.notifiedCompaction = compacted

	// Each stream goes through its own watches, so that many of them do not hold up the hub.
	h.mu.Lock()
	defer h.mu.Unlock()
	for s := range h.mu.notified {
		s.mu.Lock()
		s.mu.wantedByAll = h.dispatchedTo()
		s.notifyNext()
		s.mu.Unlock()
	}
}
