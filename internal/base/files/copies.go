package files

import (
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// CopyDetector tells a Retainer when a program may be copying the data directory. Each copy begins
// by listing the directory, and may take RetainFor from then on. It needs the names of all files
// that it lists, and the content of the files that were not yet obsolete when it began.
//
// The zero value and nil are blind: they assume that a copy begins at every moment. The methods may
// be called from any goroutine.
type CopyDetector struct {
	mu       sync.Mutex
	listings listings    // nil while the detector is blind
	checked  time.Time   // when listings was last asked
	starts   []copyStart // those of the last RetainFor, the oldest first

	storeBytes func() int64 // nil until SetStoreSize

	isStarting atomic.Bool // true from NewCopyDetector until Watch
}

// NewCopyDetector returns the detector of a starting member. It assumes no copy until Watch is
// called, because a copy must be repeated anyway if the member restarts meanwhile.
func NewCopyDetector() *CopyDetector {
	d := new(CopyDetector)
	d.isStarting.Store(true)
	return d
}

// listings observes directories. Each operating system has its own way.
type listings interface {
	// haveOccurred reports whether a directory was listed since the last call. It does not block.
	haveOccurred() bool
	close()
}

// copyStart is the period in which a copy has begun.
type copyStart struct{ earliest, latest time.Time }

// Watch begins to observe directories of the operating system. The member must not list them from
// now on, because that looks like a copy. After an error the detector stays blind. The error is
// errors.ErrUnsupported if the system cannot report all listings.
func (d *CopyDetector) Watch(dirs ...string) error {
	if d == nil {
		return errors.ErrUnsupported
	}
	d.isStarting.Store(false)
	watched, err := watchListings(dirs)
	if err != nil {
		return err
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	d.listings, d.checked = watched, time.Now()
	return nil
}

// SetStoreSize tells the detector how to get the size of the data that a copy has to read. The
// Retainers keep less for a small store. size must not block, and is called on their goroutines.
func (d *CopyDetector) SetStoreSize(size func() int64) {
	if d == nil {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.storeBytes = size
}

// storeSize returns the size of the data in bytes, if it is known.
func (d *CopyDetector) storeSize() (bytes int64, isKnown bool) {
	if d == nil {
		return 0, false
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.storeBytes == nil {
		return 0, false
	}
	return d.storeBytes(), true
}

// Close ends the observation, and leaves the detector blind.
func (d *CopyDetector) Close() {
	if d == nil {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.listings != nil {
		d.listings.close()
		d.listings = nil
	}
}

// copyState describes the copies that may be in progress.
type copyState struct {
	blind  bool      // the other fields are assumed
	active bool      // a copy may be in progress
	since  time.Time // no such copy has begun earlier
}

// needsContent reports whether a copy may need the content of an obsolete file.
func (s copyState) needsContent(f retainedFile) bool { return s.active && f.since.After(s.since) }

// check returns the copies that may be in progress. The more often it is called, the better it
// knows when they began.
func (d *CopyDetector) check(now time.Time) copyState {
	assumed := copyState{blind: true, active: true, since: now.Add(-RetainFor)}
	if d == nil {
		return assumed
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.listings == nil {
		return assumed
	}

	// Another caller may have come first with a later time.
	previous := d.checked
	if now.After(previous) {
		d.checked = now
	}
	if d.listings.haveOccurred() {
		d.starts = append(d.starts, copyStart{previous, d.checked})
	}

	d.starts = slices.DeleteFunc(d.starts, func(s copyStart) bool { return now.Sub(s.latest) > RetainFor })
	if len(d.starts) == 0 {
		return copyState{}
	}
	return copyState{active: true, since: d.starts[0].earliest}
}
