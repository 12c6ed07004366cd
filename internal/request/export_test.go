package request

// count returns the number of deliveries that are watched.
func (d *deliveries) count() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return len(d.mu.list)
}
