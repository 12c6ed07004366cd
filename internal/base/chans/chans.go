// Package chans uses channels as signals between goroutines, without blocking.
package chans

// IsClosed reports whether a channel is closed. No values may be sent on the channel.
func IsClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}

// Wake wakes the goroutine that receives from ch, which must have capacity 1. It does not block,
// and does nothing for a nil channel.
func Wake(ch chan<- struct{}) {
	select {
	case ch <- struct{}{}:
	default: // an earlier value already wakes the goroutine
	}
}
