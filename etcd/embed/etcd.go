// Package embed runs a Dolmen member in a program that was written for etcd's package embed. The
// program only changes its import: names, types and defaults are those of etcd 3.7.
//
// The member converts the data directory of an embedded etcd, and MigrateBack returns it.
//
// The member behaves as Dolmen's package embed describes, and ignores the same settings.
//
// # What is missing
//
// The parts of etcd's API that expose its internals are missing, so that a program that needs them
// does not compile: Config.ServiceRegister, command-line helpers such as Config.AddFlags, and the
// server's methods Backend and AuthStore. So are its request methods, such as Put and Range. Use a
// client from v3client.New instead, which passes the same checks and limits as any other client.
//
// StartEtcd returns an error if GRPCAdditionalServerOptions is set, or one of these fields of
// DiscoveryCfg: MaxCallSendMsgSize, MaxCallRecvMsgSize, Secure.ServerName and Auth.Token. Fields
// without an effect, such as the options of bbolt, only cause a log message.
//
// StartEtcd also fails if a TLS field would have no effect, or if a member that has demanded client
// certificates would no longer do so. To drop that check on purpose, set "client-cert-auth" or
// "peer-client-cert-auth" to true in Config.FlagsExplicitlySet.
//
// # Metrics
//
// The first running member of a process publishes its metrics in Prometheus' default registry, and
// skips names that are already registered. So remove all imports of etcd's packages embed and
// etcdserver: they register metrics with the same names, which would stay at 0. A program with a
// gRPC server of its own must register its grpc_server_* metrics before it calls StartEtcd.
package embed

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net"
	"sync"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/server"
)

// Etcd is a running member.
type Etcd struct {
	Server *EtcdServer

	// Clients and Peers tell the addresses at which the member listens. The member closes them.
	Clients []net.Listener
	Peers   []*peerListener

	cfg       Config
	closeOnce sync.Once
}

type peerListener struct{ net.Listener }

// StartEtcd starts a member, and returns before it serves clients: wait for Server.ReadyNotify. It
// blocks while another member uses the data directory. After an error nothing is left running.
//
// The member's metrics appear in Prometheus' default registry, unless those of another running
// member are there. Names that are already registered keep their metrics.
func StartEtcd(cfg *Config) (*Etcd, error) {
	settings, notices, err := cfg.prepare()
	if err != nil {
		return nil, err
	}
	if cfg.Dir == "" {
		return nil, errors.New("embed: no data directory: set Config.Dir")
	}
	if err := completePeerDialing(cfg.PeerTLSInfo, settings); err != nil {
		return nil, fmt.Errorf("embed: Config.PeerTLSInfo: %w", err)
	}
	retention, err := settings.CompactionRetention()
	if err != nil {
		return nil, err
	}

	cfg.fileNotices.Log(cfg.logger)
	notices.Log(cfg.logger)
	node, err := server.OpenEmbedded(context.Background(), settings, cfg.logger)
	if err != nil {
		return nil, err
	}

	derived := ServerConfig{
		AutoCompactionRetention: retention,
		electionTimeout:         settings.ElectionTimeout,
		limitsStreams:           cfg.MaxConcurrentStreams > 0 && cfg.MaxConcurrentStreams < math.MaxUint32,
	}
	clients, peers := node.Listeners()
	e := &Etcd{Server: startServer(node, derived, cfg.logger), Clients: clients, cfg: *cfg}
	for _, l := range peers {
		e.Peers = append(e.Peers, &peerListener{l})
	}
	if cfg.ClientAutoTLS {
		setGenerated(&e.cfg.ClientTLSInfo, node, "client")
	}
	if cfg.PeerAutoTLS {
		setGenerated(&e.cfg.PeerTLSInfo, node, "peer")
	}
	return e, nil
}

// setGenerated sets an empty info to the generated certificate of a role. No CA has signed that
// certificate, so a client that is made from info cannot verify it.
func setGenerated(info *transport.TLSInfo, node *server.Member, role string) {
	if certFile, keyFile, found := node.GeneratedCertificate(role); found && info.Empty() {
		*info = transport.TLSInfo{CertFile: certFile, KeyFile: keyFile, InsecureSkipVerify: true}
	}
}

// Close stops the member as Server.Stop does, and closes the channel of Err. It may be called
// again.
func (e *Etcd) Close() {
	e.Server.Stop()
	e.closeOnce.Do(func() { close(e.Server.failure) })
}

// Err returns a channel that receives the error if the member fails, for example because of its
// disk. An error during Close or Server.Stop is only logged.
func (e *Etcd) Err() <-chan error { return e.Server.failure }

// Config returns the configuration of the start, with the certificates of automatic TLS.
func (e *Etcd) Config() Config { return e.cfg }

// GetLogger returns the member's logger.
func (e *Etcd) GetLogger() *zap.Logger { return e.cfg.logger }
