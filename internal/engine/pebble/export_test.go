package pebble

import (
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
)

// ReadOnlyFS is what OpenReadOnly gives Pebble.
func ReadOnlyFS(fs vfs.FS) vfs.FS { return readOnlyFS{fs} }

// PebbleOptions are those that an engine opens Pebble with.
func PebbleOptions(o Options) *pebble.Options {
	p := o.pebbleOptions(newEventHandler(nil, func(error) {}))
	p.FS = o.FS
	return p
}

// ManualOnly returns the options with which nothing is compacted but by Compact.
func ManualOnly(o Options) Options {
	o.manualOnly = true
	return o
}

// DB is what is below an engine.
func DB(e *Engine) *pebble.DB { return e.db }

// Stalls are the events of commits that wait, and what is counted of them.
func Stalls() (begin, end func(), stalls func() (int64, time.Duration)) {
	v := newEventHandler(nil, nil)
	l := v.newListener()
	return func() { l.WriteStallBegin(pebble.WriteStallBeginInfo{}) }, l.WriteStallEnd, v.stallStats
}

// OrderedFS returns the file system that Pebble is given for one.
func OrderedFS(fs vfs.FS) vfs.FS { return orderedFS{FS: fs, events: newEventHandler(nil, nil)} }
