package files

import "time"

// Syncer writes data and syncs it, for a log that does so hundreds of times a second.
//
// A system call that blocks is expensive in Go: it wakes the runtime's monitor thread, which polls
// and hands the caller's slot in the scheduler to a further thread. So a Syncer leaves the calls to
// a thread that the scheduler does not watch, and its caller waits like a reader of a socket. The
// calls are those of File.WriteAt and File.SyncData. A disk that hangs blocks only that thread.
//
// The zero value has no thread, and makes the calls on the caller's goroutine. The methods must be
// called one at a time.
type Syncer struct {
	thread *syncThread
}

// NewSyncer returns a Syncer for the files in dir. It has a thread only on Linux with ext4 or XFS,
// on which power cuts are tested, and only if the system grants what the thread needs.
func NewSyncer(fsys System, dir string) Syncer {
	if s, isOS := fsys.(osSystem); !isOS || s.noSync {
		return Syncer{}
	}
	return Syncer{thread: startSyncThread(dir)}
}

// Close ends the thread. The Syncer then works like the zero value.
func (s *Syncer) Close() {
	if s.thread != nil {
		s.thread.stop()
		s.thread = nil
	}
}

// SyncResult is the result of Syncer.WriteAndSync. The data is durable if both errors are nil.
type SyncResult struct {
	Written             int // bytes
	WriteErr, SyncErr   error
	WriteTime, SyncTime time.Duration

	// IsAnchored is true if the anchor was found in place after the sync. False proves nothing.
	IsAnchored bool
}

// WriteAndSync writes p, which may be empty, at an offset of f. Unless that fails, it then makes
// the bytes and the size of f durable. It also looks at the anchor, if that costs little.
func (s *Syncer) WriteAndSync(f File, p []byte, at int64, anchor Anchor) (r SyncResult) {
	if pending, ok := f.(*PendingFile); ok {
		f = pending.File
	}
	if open, ok := f.(osFile); ok && s.thread != nil {
		var isComplete bool
		if r, isComplete = s.thread.writeAndSync(open, p, at, anchor); isComplete {
			return r
		}
	}

	// These calls also complete what the thread has left: a short write, or an interrupted call.
	if rest := p[r.Written:]; len(rest) > 0 {
		began := time.Now()
		n, err := f.WriteAt(rest, at+int64(r.Written))
		r.Written, r.WriteErr, r.WriteTime = r.Written+n, err, r.WriteTime+time.Since(began)
		if err != nil {
			return r
		}
	}

	began := time.Now()
	r.SyncErr = f.SyncData()
	r.SyncTime += time.Since(began)
	return r
}
