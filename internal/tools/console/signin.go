package console

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"errors"
	"net/http"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/server/host"
)

// admit returns the session of a request for the page of that name. If it returns nil, it has
// answered the request.
//
// A console that runs as a program of its own admits only browsers with the cookie of a session. A
// browser gets this cookie for a one-time key, which the console prints in its terminal.
func (s *Server) admit(w http.ResponseWriter, r *http.Request, name string) *session {
	if s.Member != nil {
		return s.admitAtMember(w, r, name)
	}

	// The console's root address, whose name is empty, opens a session if it has a one-time key.
	if key := r.URL.Query().Get("key"); name == "" && key != "" && r.Method == http.MethodGet {
		s.redeemKey(w, r, key)
		return nil
	}

	current := s.findSession(r, name)
	if current == nil {
		p := page{Title: "This browser has no session", Body: ownAddress(r)}
		r.Body = http.MaxBytesReader(w, r.Body, maxForm)
		// If the session has ended during an edit, the page keeps the text that the user has sent.
		// keepUnsent only reads the form, so its reader needs no connection.
		if r.Method == http.MethodPost && name == "edit" && parseForm(r) == nil {
			p.Unsent = newReader(nil, r.Form, english).keepUnsent()
		}
		writePage(w, r, http.StatusForbidden, "closed", p)
	}
	return current
}

// admitAtMember returns the session of a request for the named page, in a console that a member
// serves. If another site has caused the request, it answers the request itself and returns nil.
//
// Such a console is open to all clients of the member. Browsers that have not signed in get no
// cookie. They share a session if they have the same address and certificate, because they then
// have the same rights.
func (s *Server) admitAtMember(w http.ResponseWriter, r *http.Request, name string) *session {
	// A request that another site has caused must not read from the cluster, because the browser
	// sends the user's certificate with it. "same-site" means another origin in the same domain.
	if site := r.Header.Get("Sec-Fetch-Site"); site == "cross-site" || site == "same-site" {
		// The page "opened" has no data. It makes the browser request the address again, now from
		// the console's own origin, so that links from other sites still work.
		//
		// Without "./", a browser would take the text before a colon for a scheme.
		writePage(w, r, http.StatusOK, "opened", page{Title: "Dolmen", Body: "./" + ownAddress(r)})
		return nil
	}

	current := s.findSession(r, name)
	if current == nil { // the browser has not signed in, so find or add its shared session
		key := sessionKey{client: host.ClientOf(r), certificate: host.CertificateOf(r), issued: host.IssueOf(r)}
		const restartIdleTime = true
		if current = s.sessions.find(key, restartIdleTime); current == nil {
			current = s.sessions.add(&session{key: key, owner: key.certificate, browser: s.Member.NewBrowser(r)})
		}
	}

	// The session's requests to the member carry the browser's address, for the audit log and the
	// limits. This address may have changed since the session began.
	current.browser.SetAddress(r.RemoteAddr)
	return current
}

// findSession returns the session that the cookie of a request names, nil if there is none. It
// restarts the session's idle time, except for some requests that pages send by themselves. name is
// the requested page.
func (s *Server) findSession(r *http.Request, name string) *session {
	cookie, err := r.Cookie(s.cookie)
	if err != nil || cookie.Value == "" {
		return nil
	}
	key := sessionKey{id: cookie.Value, certificate: host.CertificateOf(r), issued: host.IssueOf(r)}

	const keepIdleTime, restartIdleTime = false, true
	found := s.sessions.find(key, keepIdleTime)
	if found == nil {
		return nil
	}

	// Live views and renewals (automatic reloads of the overview) need no action of the user, so
	// they do not restart the idle time. There is one exception: in a session that began without a
	// user, a renewal does restart it, so that the overview can stay open on a wall display.
	isLiveView := name == "events"
	isRenewal := name == firstPage && r.URL.Query().Has("renew")
	hasUser := found.owner != ""
	if isLiveView || (isRenewal && hasUser) {
		return found
	}
	return s.sessions.find(key, restartIdleTime)
}

// openSession adds a session under a new ID, and sets its cookie.
func (s *Server) openSession(w http.ResponseWriter, r *http.Request, opened *session) {
	opened.key = sessionKey{id: rand.Text(), certificate: host.CertificateOf(r), issued: host.IssueOf(r)}
	s.sessions.add(opened)
	// without a path, the browser takes the one that it sees, which a proxy may have changed
	http.SetCookie(w, &http.Cookie{
		Name: s.cookie, Value: opened.key.id, HttpOnly: true, SameSite: http.SameSiteStrictMode,
		Secure: s.HasTLS || r.TLS != nil || r.Header.Get("X-Forwarded-Proto") == "https",
	})
}

// redeemKey answers a request with a one-time key. If the key is right, it opens a session, and
// replaces the key by a new one, which it prints for the next browser. It refuses any other key,
// unless the browser has a session already.
func (s *Server) redeemKey(w http.ResponseWriter, r *http.Request, key string) {
	s.mu.Lock()
	isRight := subtle.ConstantTimeCompare([]byte(key), []byte(s.key)) == 1
	if isRight {
		s.key = rand.Text()
	}
	next := s.key
	s.mu.Unlock()

	switch {
	case isRight:
		const isFirstKey = false
		s.PrintKey(next, isFirstKey)
		s.openSession(w, r, &session{})
		// The page "opened" makes the browser load firstPage. An HTTP redirect would not work if
		// the user came from another site: the browser would then omit the cookie, which has
		// SameSite=Strict.
		writePage(w, r, http.StatusOK, "opened", page{Title: "Dolmen", Body: firstPage})
	case s.findSession(r, "") != nil: // the browser has used the key already, for example when a tab is restored
		redirect(w, firstPage)
	default:
		writePage(w, r, http.StatusForbidden, "closed", page{Title: "This key was used or is wrong"})
	}
}

// serveSignIn answers the form with name and password. After a successful login, it redirects to
// the page in the field "to", or else to the list of keys. The user gets a new session instead of
// current, so that a session ID that an attacker knew before does not gain the user's rights.
func (s *Server) serveSignIn(w http.ResponseWriter, r *http.Request, current *session) {
	next := "keys"
	if to := r.PostFormValue("to"); isOwnPage(to) {
		next = to
	}
	refuse := func(status int, reason error) {
		s.writeSignIn(w, r, status, next, explain(reason))
	}

	// The attempt counts as a failure of this client, until attempts.succeed takes that back.
	client := host.ClientOf(r)
	if !s.attempts.begin(client, time.Now()) {
		refuse(http.StatusTooManyRequests,
			errors.New("too many attempts from this address have failed; wait for a minute"))
		return
	}

	opened := &session{owner: r.PostFormValue("name"), signedIn: true}
	if s.Member != nil {
		opened.browser = s.Member.NewBrowser(r)
	}
	var err error
	opened.cluster, err = s.logIn(r.Context(), opened.browser, opened.owner, r.PostFormValue("password"))
	if errors.Is(err, ErrLoginTimeout) || errors.As(err, new(*EndpointError)) {
		refuse(http.StatusBadGateway, err)
		return
	}
	if err != nil {
		refuse(http.StatusForbidden, err)
		return
	}
	s.attempts.succeed(client)

	// End the browser's previous session. A session without an ID must stay, because other browsers
	// may share it (see admitAtMember).
	if current.key.id != "" {
		s.sessions.end(current)
	}
	s.openSession(w, r, opened)
	redirect(w, next)
}

// writeSignIn writes the form to sign in, which leads to the page next. failure may be empty.
func (s *Server) writeSignIn(w http.ResponseWriter, r *http.Request, status int, next, failure string) {
	writePage(w, r, status, "sign-in", page{
		Title: "Sign in", Name: s.ClusterName, Error: failure, Body: next, WithoutPassword: s.WithoutPassword,
	})
}

// logIn has the cluster verify a user's password, and returns a connection with that user's rights.
// It fails if the cluster reports that authentication is off.
func (s *Server) logIn(ctx context.Context, b *host.Browser, name, password string) (Cluster, error) {
	// Without credentials, Connect would give the user the rights of the browser's certificate or
	// of the console's flags.
	if name == "" || password == "" {
		return nil, errors.New("name and password are needed")
	}
	c, err := s.Connect(b, name, password)
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, pageTimeout)
	defer cancel()
	// While authentication is off, Connect succeeds with any password, so that case is refused
	// here. An error of AuthStatus is ignored, because a user without the role root may not be
	// allowed to call it.
	if status, err := c.API().AuthStatus(ctx); err == nil && !status.Enabled {
		_ = c.Close() // it has no request in flight
		return nil, errors.New("authentication is off, so all pages are open without a user")
	}
	return c, nil
}

// signOut forgets the password of a session. Unless a member serves the console, the browser keeps
// its session, because a new one needs a one-time key.
func (s *Server) signOut(current *session) {
	switch {
	case s.Member == nil:
		current.disconnect()
	case current.key.id != "": // otherwise other browsers share the session, and it has no password
		s.sessions.end(current)
	}
}

// signOutIfRefused signs a session out if err says that its password no longer works.
func (s *Server) signOutIfRefused(current *session, err error) {
	if errors.Is(rpctypes.Error(err), rpctypes.ErrAuthFailed) {
		s.signOut(current)
	}
}
