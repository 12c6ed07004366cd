package member

// waiterCount returns the number of waiters that are remembered.
func (wm *watermark) waiterCount() int {
	wm.mu.Lock()
	defer wm.mu.Unlock()
	return len(wm.mu.waiting)
}
