package peers

// loggedCount returns the number of senders whose last log line is remembered.
func (s *clusterChecker) loggedCount() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.mu.logged)
}
