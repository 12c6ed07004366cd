package consensus

// peek returns the arrivals without taking them.
func (in *inbox) peek() arrivals {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.mu.arrivals
}

// queuedCount returns the number of messages that wait for the writer.
func (w *logWriter) queuedCount() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.mu.msgs)
}
