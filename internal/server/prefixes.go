package server

import "github.com/dolmen-io/dolmen/internal/diagnosis"

// prefixPage returns the usage of all key prefixes.
func (m *Member) prefixPage() *diagnosis.PrefixPage {
	page := m.serving.prefixes.Page()
	page.Member = m.cfg.Name
	return page
}
