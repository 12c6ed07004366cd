package rpc

// seriesCount returns the number of request counters.
func (m *metrics) seriesCount() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.mu.series)
}
