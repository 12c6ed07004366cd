// Package console shows the keys of a cluster in a browser. It reads them through etcd's API, with the rights of the signed-in user, so permissions,
// audit log and limits apply as for any client.
package console

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"embed"
	"errors"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// Config says which cluster a console shows.
type Config struct {
	// Connect connects to the cluster as a user. Without a name, it uses the flags with which the console was started.
	Connect func(name, password string) (Cluster, error)
	// PrintKey shows a one-time key in the terminal. The first key opens the first browser. When a key was used, the next one is printed.
	PrintKey func(key string, isFirst bool)
	// Hosts are the names under which browsers find the console, besides localhost and IP addresses.
	Hosts []string
	// HasTLS says that browsers reach the console through a proxy with TLS.
	HasTLS bool
}

// Server is the HTTP handler of a console. It works below any path, because it looks only at the last segment of a path, and all links are relative.
type Server struct {
	Config
	protection *http.CrossOriginProtection
	cookie     string // its name. Consoles on other ports of the same host get the same cookies

	mu       sync.Mutex
	key      string // opens the next session
	sessions map[string]*session
}

// session is a browser that was opened with a one-time key.
type session struct {
	idle *time.Timer // ends the session

	mu       sync.Mutex
	cluster  Cluster // nil before the first page
	signedIn bool    // with a password, and not by the flags of the console
}

const (
	// idleTimeout is how long a session and its password are kept after the last request.
	idleTimeout = 30 * time.Minute
	// pageTimeout bounds the requests to the cluster for one page.
	pageTimeout = 10 * time.Second
	// maxForm is the size of the largest form, in bytes.
	maxForm = 4 << 20
)

// New returns a console, and prints its first key.
func New(cfg Config) *Server {
	s := &Server{Config: cfg, protection: http.NewCrossOriginProtection(), cookie: "dolmen-" + rand.Text()[:8], sessions: map[string]*session{}}
	s.key = rand.Text()
	s.PrintKey(s.key, true)
	return s
}

// Close ends all sessions.
func (s *Server) Close() {
	s.mu.Lock()
	ids := make([]string, 0, len(s.sessions))
	for id := range s.sessions {
		ids = append(ids, id)
	}
	s.mu.Unlock()
	for _, id := range ids {
		s.endSession(id)
	}
}

// securityHeaders are the headers of all responses. The referrer is not hidden from the console itself, because browsers would then send forms with
// the origin "null", which looks like another site.
var securityHeaders = map[string]string{
	"Content-Security-Policy": "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
	"X-Content-Type-Options":  "nosniff",
	"Referrer-Policy":         "same-origin",
	"Cache-Control":           "no-store",
}

//go:embed style.css script.js
var assets embed.FS

// ServeHTTP implements [http.Handler].
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	for name, value := range securityHeaders {
		w.Header().Set(name, value)
	}
	if !s.isKnownHost(r.Host) {
		http.Error(w, "The console does not know the host name of this address. Give the address with --url.", http.StatusMisdirectedRequest)
		return
	}
	if err := s.protection.Check(r); err != nil {
		http.Error(w, err.Error(), http.StatusForbidden)
		return
	}
	name := r.URL.Path[strings.LastIndex(r.URL.Path, "/")+1:]
	if name == "style.css" || name == "script.js" {
		http.ServeFileFS(w, r, assets, name)
		return
	}
	if key := r.URL.Query().Get("key"); name == "" && key != "" && r.Method == http.MethodGet {
		s.openSession(w, r, key)
		return
	}
	current := s.findSession(r)
	if current == nil {
		writePage(w, r, http.StatusForbidden, "closed", page{Title: "This browser has no session", Body: ownAddress(r)})
		return
	}
	if r.Method == http.MethodPost {
		r.Body = http.MaxBytesReader(w, r.Body, maxForm)
		if name == "edit" {
			s.serveEdit(w, r, current)
			return
		}
		s.signInOrOut(w, r, current, name)
		return
	}
	if name == "events" {
		s.serveEvents(w, r, current)
		return
	}
	s.servePage(w, r, current, name)
}

// isKnownHost reports whether a Host header names the console. Otherwise, the page of another site may have made its name point to this address, to
// read the console with the browser's help. That needs a name, so IP addresses are always accepted.
func (s *Server) isKnownHost(host string) bool {
	if name, _, err := net.SplitHostPort(host); err == nil {
		host = name
	}
	return net.ParseIP(strings.Trim(host, "[]")) != nil ||
		slices.ContainsFunc(append([]string{"localhost"}, s.Hosts...), func(known string) bool { return strings.EqualFold(known, host) })
}

// openSession sets a session cookie if the one-time key is right, and prints the key for the next browser.
func (s *Server) openSession(w http.ResponseWriter, r *http.Request, key string) {
	id := rand.Text()
	s.mu.Lock()
	isRight := subtle.ConstantTimeCompare([]byte(key), []byte(s.key)) == 1
	if isRight {
		s.key = rand.Text()
		s.sessions[id] = &session{idle: time.AfterFunc(idleTimeout, func() { s.endSession(id) })}
	}
	next := s.key
	s.mu.Unlock()
	if !isRight {
		if s.findSession(r) != nil { // the browser has used the key already, for example when a tab is restored
			redirect(w, "keys")
			return
		}
		writePage(w, r, http.StatusForbidden, "closed", page{Title: "This key was used or is wrong"})
		return
	}
	s.PrintKey(next, false)
	http.SetCookie(w, &http.Cookie{ // without a path, the browser takes the one that it sees, which a proxy may have changed
		Name: s.cookie, Value: id, HttpOnly: true, SameSite: http.SameSiteStrictMode,
		Secure: s.HasTLS || r.TLS != nil || r.Header.Get("X-Forwarded-Proto") == "https",
	})
	// The next page is loaded by this one. After a redirect, a browser would not send the cookie if the address was opened from another site.
	writePage(w, r, http.StatusOK, "opened", page{Title: "Dolmen"})
}

// findSession returns the session of a request, nil if it has none.
func (s *Server) findSession(r *http.Request) *session {
	cookie, err := r.Cookie(s.cookie)
	if err != nil {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	found := s.sessions[cookie.Value]
	if found != nil && !strings.HasSuffix(r.URL.Path, "/events") { // an open live view repeats this request by itself
		found.idle.Reset(idleTimeout)
	}
	return found
}

// endSession forgets a session with its password.
func (s *Server) endSession(id string) {
	s.mu.Lock()
	ended := s.sessions[id]
	delete(s.sessions, id)
	s.mu.Unlock()
	if ended != nil {
		ended.idle.Stop()
		ended.replace(nil, false)
	}
}

// replace closes the connection of a session and sets another one.
func (s *session) replace(c Cluster, signedIn bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cluster != nil {
		_ = s.cluster.Close() // a page that is still being read shows the error
	}
	s.cluster, s.signedIn = c, signedIn
}

// connection returns the connection of a session. If it has none, connection connects without a password.
func (s *session) connection(connect func(name, password string) (Cluster, error)) (c Cluster, signedIn bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cluster == nil {
		if s.cluster, err = connect("", ""); err != nil {
			s.cluster = nil // and not an interface with a nil pointer
		}
	}
	return s.cluster, s.signedIn, err
}

// signInOrOut handles the forms.
func (s *Server) signInOrOut(w http.ResponseWriter, r *http.Request, current *session, name string) {
	next := "keys"
	switch name {
	case "sign-out":
		current.replace(nil, false)
	case "sign-in":
		if to := r.PostFormValue("to"); ownPage.MatchString(to) {
			next = to
		}
		user, password := r.PostFormValue("name"), r.PostFormValue("password")
		err := errors.New("name and password are needed")
		if user != "" && password != "" { // otherwise the user would get the rights of the console's flags
			var c Cluster
			if c, err = s.Connect(user, password); err == nil {
				current.replace(c, true)
			}
		}
		if err != nil {
			writePage(w, r, http.StatusForbidden, "sign-in", page{Title: "Sign in", Error: explain(err), Body: next})
			return
		}
	default:
		http.Error(w, "there is no such form", http.StatusNotFound)
		return
	}
	redirect(w, next)
}

// redirect answers with another page of the console. http.Redirect would make the address absolute, which is wrong behind a proxy that changes paths.
func redirect(w http.ResponseWriter, to string) {
	w.Header().Set("Location", to)
	w.WriteHeader(http.StatusSeeOther)
}

// needsSignIn reports whether an error says that the cluster wants to know the user.
func needsSignIn(err error) bool {
	known := rpctypes.Error(err)
	return errors.Is(known, rpctypes.ErrUserEmpty) || errors.Is(known, rpctypes.ErrInvalidAuthToken) || errors.Is(known, rpctypes.ErrAuthOldRevision)
}

// explain returns the text of an error without the prefixes of gRPC.
func explain(err error) string {
	if errors.Is(err, context.DeadlineExceeded) {
		return "the cluster does not answer in time"
	}
	return rpctypes.ErrorDesc(err)
}
