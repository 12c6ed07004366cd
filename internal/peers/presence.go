package peers

import (
	"time"
)

// Presence decides whether one peer is connected. It does no I/O and reads no clock, so the
// simulator uses it too. The zero value has no open stream.
//
// A peer is connected while a stream of rafthttp from its peer URL is open. A stream has
// heartbeats, and ends when they stop. Without a stream, the outcome of the last request decides.
//
// rafthttp goes by that outcome alone. But a running peer can refuse a snapshot, and while the
// streams stay open, no later request may follow that corrects the verdict.
type Presence struct {
	streams int
	since   time.Time // valid while streams > 0
}

// OpenStream records that the peer has accepted a stream.
func (p *Presence) OpenStream(now time.Time) {
	if !p.HasStream() {
		p.since = now
	}
	p.streams++
}

// CloseStream records the end of a stream.
func (p *Presence) CloseStream() { p.streams-- }

// HasStream reports whether a stream is open.
func (p *Presence) HasStream() bool { return p.streams > 0 }

// ConnectedSince returns the time since which the peer has been connected, zero if it is not.
// succeedingSince is rafthttp's verdict: the time since which all requests have succeeded, or zero
// if the last one has failed.
func (p *Presence) ConnectedSince(succeedingSince time.Time) time.Time {
	if p.HasStream() && (succeedingSince.IsZero() || p.since.Before(succeedingSince)) {
		return p.since
	}
	return succeedingSince
}
