package socket

import "net"

// StripPort returns the host of an address. An address without a port, such as that of a unix
// socket, is returned unchanged.
func StripPort(address string) string {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return address
	}
	return host
}
