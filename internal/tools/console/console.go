// Package console shows the keys of a cluster in a browser. It reads them through etcd's API, with
// the rights of the signed-in user, so permissions, audit log and limits apply as for any client.
//
// Users share its sessions, live views, files and turns by the two rules in fairness.go.
//
// A new page needs an entry in pageReaders (routes.go), and a template with the same name. A page
// that leads to a write also belongs in changesKeys, and one that cannot show stale data in
// needsMajority. Pages return errors as they get them: Server.call finds members that respond, and
// the cause of a failure. Package backend has what pages ask of members.
package console

import (
	"context"
	"crypto/rand"
	"embed"
	"errors"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/socket"
	"github.com/dolmen-io/dolmen/internal/server/host"
)

// ConnectFunc connects to the cluster as a user. Without a name, the connection has the rights of
// the browser's certificate if a member serves the console, and otherwise those of the flags with
// which the console was started. b is nil in the second case. The error for a wrong name or
// password is rpctypes.ErrAuthFailed, and that for wrong flags is an EndpointError.
type ConnectFunc func(b *host.Browser, name, password string) (Cluster, error)

// Config says which cluster a console shows, and to which browsers.
type Config struct {
	Connect ConnectFunc
	// ClusterName tells a browser that has not signed in which cluster asks for its password. The
	// pages that ask before a change show it too.
	ClusterName string
	// WithoutPassword, if not empty, is a command that opens a console for a user that has no
	// password. The form to sign in shows it.
	WithoutPassword string
	// Member is the member that serves the console. If it is nil, the console is a program of its
	// own, and each browser needs a one-time key.
	Member *host.Member
	// PrintKey shows a one-time key in the terminal. The first key opens the first browser. When a
	// key was used, the next one is printed.
	PrintKey func(key string, isFirst bool)
	// Hosts are the names under which browsers find the console, besides localhost and IP
	// addresses.
	Hosts []string
	// HasTLS says that browsers reach the console through a proxy with TLS.
	HasTLS bool
	// IsReadOnly says that the console changes no values.
	IsReadOnly bool
	// Survey, if it is not nil, asks all members how they are, with the rights of the console's
	// flags but without a login. The overview uses it if Connect fails, as without a majority.
	Survey func(context.Context) (*Status, error)
}

// Server is the HTTP handler of a console. It works below any path, because it looks only at the
// last segment of a path, and all links are relative.
type Server struct {
	Config
	protection  *http.CrossOriginProtection
	cookie      string // its name. Consoles on other ports of the same host get the same cookies
	sessions    sessions
	attempts    attempts
	uploads     uploads
	liveViews   liveViews
	undeletions undeletions
	bulkTurns   turns // of the requests that read many keys

	mu  sync.Mutex
	key string // opens the next session
}

const (
	// pageTimeout bounds the requests to the cluster for one page.
	pageTimeout = 10 * time.Second
	// maxForm is the size of the largest form with a value, and maxSmallForm that of the other
	// forms, in bytes.
	maxForm, maxSmallForm = 4 << 20, 128 << 10
)

// New returns a console. Unless a member serves it, New prints its first key.
func New(cfg Config) *Server {
	s := &Server{
		Config:     cfg,
		protection: http.NewCrossOriginProtection(),
		cookie:     "dolmen-" + rand.Text()[:8],
		key:        rand.Text(),
	}
	if s.Member == nil {
		s.PrintKey(s.key, true)
	}
	return s
}

// Close ends all sessions with their streams and writes, and refuses new ones.
func (s *Server) Close() {
	s.undeletions.close()
	s.sessions.close()
}

// securityHeaders are the headers of all responses. The referrer is not hidden from the console
// itself, because browsers would then send forms with the origin "null", which looks like another
// site.
var securityHeaders = map[string]string{
	"Content-Security-Policy": "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
	"X-Content-Type-Options":  "nosniff",
	"Referrer-Policy":         "same-origin",
	"Cache-Control":           "no-store",
}

//go:embed style.css script.js
var assets embed.FS

// ServeHTTP implements [http.Handler]. It refuses unknown host names, requests from other sites and
// unsupported methods. A read-only console also refuses the pages and forms that change keys.
// ServeHTTP serves assets without a session, and pages and forms only with one.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	w = retryAfterWriter{w}
	for name, value := range securityHeaders {
		w.Header().Set(name, value)
	}
	if !s.isKnownHost(r) {
		advice := "Give the address with --url."
		if s.Member != nil { // the console runs inside a member, which has other flags
			advice = "Add the name to --host-whitelist, or use TLS."
		}
		http.Error(w, "The console does not know the host name of this address. "+advice, http.StatusMisdirectedRequest)
		return
	}
	if err := s.protection.Check(r); err != nil {
		http.Error(w, err.Error(), http.StatusForbidden)
		return
	}
	if r.Method != http.MethodGet && r.Method != http.MethodHead && r.Method != http.MethodPost {
		w.Header().Set("Allow", "GET, HEAD, POST")
		http.Error(w, "The console answers only GET, HEAD and POST.", http.StatusMethodNotAllowed)
		return
	}

	// The last segment of the path names the asset, page or form.
	name := r.URL.Path[strings.LastIndex(r.URL.Path, "/")+1:]
	if slices.Contains(assetNames, name) {
		http.ServeFileFS(w, r, assets, name)
		return
	}
	if s.IsReadOnly && changesKeys(r.Method, name) {
		advice := "It was started with --read-only."
		if s.Member != nil {
			advice = "The member needs --console=write."
		}
		http.Error(w, "This console changes no values. "+advice, http.StatusForbidden)
		return
	}

	current := s.admit(w, r, name)
	if current == nil { // the request has no session, and admit has answered it
		return
	}
	switch serve := findHandler(r.Method, name); {
	case serve != nil:
		serve(s, w, r, current, name)
	case r.Method == http.MethodPost:
		http.Error(w, "there is no such form", http.StatusNotFound)
	default:
		http.NotFound(w, r)
	}
}

// isKnownHost reports whether the Host header of a request names the console. Otherwise, the page
// of another site may have made its name point to this address, to read the console with the
// browser's help. That needs a name, so IP addresses are always accepted. With TLS, the browser has
// compared the name with the member's certificate.
func (s *Server) isKnownHost(r *http.Request) bool {
	name := socket.StripPort(r.Host)
	return r.TLS != nil || net.ParseIP(strings.Trim(name, "[]")) != nil ||
		slices.ContainsFunc(append([]string{"localhost"}, s.Hosts...), func(known string) bool {
			return strings.EqualFold(known, name)
		})
}

// redirect answers with another page of the console. http.Redirect would make the address absolute,
// which is wrong behind a proxy that changes paths.
func redirect(w http.ResponseWriter, to string) {
	w.Header().Set("Location", to)
	w.WriteHeader(http.StatusSeeOther)
}

// setWriteDeadline sets the deadline of a response, and reports whether the response can go on. A
// member's HTTP/2 has no deadlines, and disconnects a client that reads nothing by itself.
func setWriteDeadline(control *http.ResponseController, deadline time.Time) bool {
	err := control.SetWriteDeadline(deadline)
	return err == nil || errors.Is(err, http.ErrNotSupported)
}
