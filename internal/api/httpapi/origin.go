package httpapi

import (
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
)

// A browser sends requests for any page that it shows, also to localhost and with its user's
// certificate. It names the page's site in the header Origin of each POST and each websocket, which
// are the only ways to the data. Omitting the CORS headers is not enough: the request would still
// be executed, and websockets ignore them. http.CrossOriginProtection is not enough either, because
// it passes the GET that opens a websocket, and refuses some requests without Origin.

// admitOrigin returns an error if a browser has sent a request for a page that may not use the
// member. For a page that AccessConfig.CORS allows, it sets the CORS headers.
func (a *AccessControl) admitOrigin(w http.ResponseWriter, r *http.Request) error {
	switch origin := r.Header.Get("Origin"); {
	case slices.Contains(a.cfg.CORS, "*"):
		addCORS(w, "*")
	case origin == "":
	case slices.Contains(a.cfg.CORS, canonicalOrigin(origin)):
		addCORS(w, origin)
	case !isSameOrigin(r, origin):
		return fmt.Errorf("dolmen: pages from %.200q may not use this member; add that origin to --cors", origin)
	case r.TLS == nil && a.mayBeRebound(origin) && !a.cfg.hasUsers(): // a stranger's page has no login
		return fmt.Errorf("dolmen: this member has no TLS, and does not know the host name in %.200q; "+
			"add that origin to --cors", origin)
	}
	return nil
}

// mayBeRebound reports whether a stranger may control the host name in an origin. Such a site can
// make its name point to any address of the member (DNS rebinding). With https, the browser has
// compared the name with the certificate of a proxy.
func (a *AccessControl) mayBeRebound(origin string) bool {
	u, err := url.Parse(strings.ToLower(origin))
	if err != nil || u.Host == "" {
		return true
	}
	host := strings.TrimSuffix(u.Hostname(), ".")
	isHost := func(name string) bool { return strings.EqualFold(name, host) }
	if u.Scheme == "https" || net.ParseIP(host) != nil || slices.ContainsFunc(a.cfg.OwnHosts, isHost) {
		return false
	}

	// No registry sells a name without a dot, or one below these domains.
	private := []string{
		".svc", ".local", ".internal", ".localhost", ".localdomain", ".lan", ".home", ".home.arpa", ".corp", ".consul",
		".test",
	}
	isBelow := func(domain string) bool { return strings.HasSuffix(host, domain) }
	return strings.Contains(host, ".") && !slices.ContainsFunc(private, isBelow)
}

// RefuseBrowsers returns a handler for the peer URLs, which no page may use. It refuses requests
// with an origin, and passes the others to next.
func RefuseBrowsers(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Origin") != "" {
			http.Error(w, "dolmen: browsers may not use the peer port; use a client URL", http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// canonicalOrigin returns an origin in the form that browsers send: in lower case, and without the
// default port. If text is not an origin, for example "*", it is returned unchanged.
func canonicalOrigin(text string) string {
	u, err := url.Parse(strings.ToLower(text))
	if err != nil || u.Scheme == "" || u.Host == "" {
		return text
	}
	if port := u.Port(); port == "80" && u.Scheme == "http" || port == "443" && u.Scheme == "https" {
		u.Host = strings.TrimSuffix(u.Host, ":"+port)
	}
	return u.Scheme + "://" + u.Host
}

// isSameOrigin reports whether a request comes from a page on the same host to which it is sent.
// A proxy in front of the member may terminate TLS, so the schemes may differ. It may also replace
// the host, so the browser's own verdict counts too, which pages cannot forge.
func isSameOrigin(r *http.Request, origin string) bool {
	scheme, _, _ := strings.Cut(origin, "://")
	return canonicalOrigin(origin) == canonicalOrigin(scheme+"://"+r.Host) ||
		r.Header.Get("Sec-Fetch-Site") == "same-origin"
}

func addCORS(w http.ResponseWriter, origin string) {
	w.Header().Set("Access-Control-Allow-Methods", "POST, GET, OPTIONS, PUT, DELETE")
	w.Header().Set("Access-Control-Allow-Origin", origin)
	w.Header().Set("Access-Control-Allow-Headers", "accept, content-type, authorization")
}
