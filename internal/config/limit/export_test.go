package limit

// clientCount returns the number of clients that have a bucket.
func (r *RateLimiter) clientCount() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.mu.full)
}

// inUse returns the number of clients that are remembered, and of slots that are taken.
func (s *Slots) inUse() (clients, slots int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.mu.by), s.mu.all
}
