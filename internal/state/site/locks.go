package site

// Reach says from where a port can be used without a certificate. A higher value is more open.
type Reach int

// The values of Reach.
const (
	Nowhere Reach = iota
	ThisMachine
	Network
)

// Locks says what protects the ports of a site.
type Locks struct {
	// TLS is true if the client port encrypts, and Certificates if it also demands a certificate.
	TLS          bool  `json:"tls,omitempty"`
	Certificates bool  `json:"certificates,omitempty"`
	Peers        Reach `json:"peers,omitempty"`
}
