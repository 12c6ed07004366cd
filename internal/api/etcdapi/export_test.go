package etcdapi

// count returns the number of leases that have an owner.
func (o *LeaseOwners) count() int {
	o.mu.Lock()
	defer o.mu.Unlock()
	return len(o.mu.ownerOf)
}

// countOf returns the number of leases of a client.
func (o *LeaseOwners) countOf(client string) int {
	return o.Counts()[client]
}
