package peers

// loggedCount returns the number of senders whose last log line is remembered.
func (cc *clusterChecker) loggedCount() int {
	cc.mu.Lock()
	defer cc.mu.Unlock()
	return len(cc.mu.logged)
}
