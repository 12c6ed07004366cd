// Package v3client connects a program to the member that it embeds, without a socket. It takes the
// place of etcd's package of the same name.
package v3client

import (
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/etcd/embed"
)

// New returns a client that reaches s through memory, so s needs no listener. The client has no
// user: if authentication is on, each call needs a token in its outgoing metadata.
//
// As with etcd, the client needs no Close, which ends only its watches and keep-alives, and the
// calls on its ActiveConnection. An unclosed client retains about 30 KiB. With
// Config.MaxConcurrentStreams, each client has a connection of its own, of about 600 KiB.
//
// After the member has stopped, requests fail with rpctypes.ErrStopped, and watches end.
func New(s *embed.EtcdServer) *clientv3.Client { return s.NewClient() }
