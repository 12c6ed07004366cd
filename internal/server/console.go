package server

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/server/host"
	"github.com/dolmen-io/dolmen/internal/server/listeners"
)

// errNoConsole is the error of Open for a configuration with --console.
var errNoConsole = errors.New(
	"--console: a member inside another program has no console; remove the flag, and run dolmen console")

// servedConsole is the console of a member.
type servedConsole struct {
	host.Console
	listener *rpc.Loopback // accepts the console's connections to the gRPC server
}

// openConsole creates the console and serves it at listeners.ConsolePath on the client URLs, if the
// flags enable it.
func (f *frontend) openConsole(cfg *config.Config, newConsole host.NewConsole) {
	if cfg.Console == config.ConsoleOff {
		return
	}

	m := &host.Member{
		ClusterName:      fmt.Sprintf("%x (%s)", f.localCopy.id.Cluster, cfg.Name),
		Hosts:            ownHosts(cfg),
		IsReadOnly:       cfg.Console != config.ConsoleWrite,
		CertificateNames: cfg.ClientTLS.NamesUsers(),
		Listener:         host.Listen(),
		Handler:          f.handlers.Client.Mux,
		TLS:              f.configForOtherMembers,
	}
	for _, u := range cfg.AdvertiseClientURLs {
		m.URLs = append(m.URLs, u.String())
	}

	f.console = &servedConsole{newConsole(m), m.Listener}
	f.handlers.Client.Handle(listeners.ConsolePath, f.console)
}

// configForOtherMembers returns the TLS configuration with which the console requests the status of
// other members. It returns nil if this member has no certificate.
func (f *frontend) configForOtherMembers() *tls.Config {
	if f.ClientTLS == nil {
		return nil
	}
	return f.ClientTLS.VerifyingConfig()
}

// ServeHTTP implements http.Handler. It removes the header of --cors, which lets the scripts of
// other sites read responses.
func (c *servedConsole) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	w.Header().Del("Access-Control-Allow-Origin")
	c.Console.ServeHTTP(w, r)
}

// serveClients starts to serve clients, metrics and the console.
func (f *frontend) serveClients() {
	var console net.Listener
	if f.console != nil {
		console = f.console.listener
	}
	f.server.ServeClients(console)
}

// closeConsole ends the sessions of the console, if there is one. Live views never end by
// themselves, so this must precede the wait for HTTP requests.
func (f *frontend) closeConsole() {
	if f.console != nil {
		f.console.Close()
	}
}
