package repair

import (
	"cmp"
	"fmt"
	"net"
	neturl "net/url"
	"slices"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// tellStart says how to start the new member, unless that member has already run.
func (c *replacer) tellStart(v *clusterView) {
	if c.successor.HasRun() {
		return
	}

	settings, membersToldSettings := c.startSettings(v)

	// The settings are shown twice: as a command line, and as lines of an environment file.
	args, environment := []string{"dolmen"}, []string{}
	for _, s := range settings {
		args, environment = append(args, "--"+s.Flag+"="+s.Value), append(environment, s.Line())
	}

	hint := "If the members use --join, start the machine with their settings and an empty directory, and ignore the\n" +
		"settings below. Also ignore them if the machine's flags already name the present members.\n" +
		"A machine that has been started in one of these ways needs no restart.\n\n" +
		"Otherwise, with systemd, put these lines into " + diagnosis.EnvironmentFile +
		" in place of the lost member's, and run\n" +
		"systemctl restart dolmen:\n\n    " + strings.Join(environment, "\n    ") + "\n\n"
	if slices.ContainsFunc(settings, func(s diagnosis.Setting) bool { return strings.HasSuffix(s.Flag, "-file") }) {
		hint += "The machine needs these files, with certificates for its own address.\n"
	}
	if slices.ContainsFunc(settings, func(s diagnosis.Setting) bool { return s.Flag == config.ClusterKeyFlag }) {
		hint += "The machine needs a copy of the members' cluster key.\n"
	}
	for _, text := range v.SettingsWithoutFlag() {
		hint += "One setting has no flag, so the member needs a --config-file instead:\n" + text + ".\n"
	}
	if v.HasStandbyUser() {
		hint += "The member also needs the --standby-user of the others: add DOLMEN_STANDBY_USER=name:password.\n"
	}
	if !membersToldSettings {
		hint += "The members do not report their settings. Add their flags for TLS, tokens, quota and backup.\n"
	}

	// At the address of the lost member, the user may reuse that member's flags. These can still
	// say that the cluster is new.
	hasLostAddress := slices.Equal(c.successor.PeerURLs, c.lost.OriginalPeerURLs())
	if hasLostAddress {
		hint += "With the flags of the lost member, add --initial-cluster-state=existing unless they have --join.\n"
	}

	c.tell(Event{
		Step:    "start",
		Text:    fmt.Sprintf("Start the new member %s with an empty data directory:", types.ID(c.successor.ID)),
		Command: display.ShellLine(config.HidePasswords(args)...), Environment: environment,
		Hint: hint + "This command waits until the new member has all data. You can interrupt it and run it again.\n",
	})
}

// startSettings returns the settings of the new member: its name, its addresses, and the settings
// that the other members share. isComplete is false if no member has told its settings.
func (c *replacer) startSettings(v *clusterView) (all []diagnosis.Setting, isComplete bool) {
	name := cmp.Or(c.lost.Name, types.ID(c.successor.ID).String())
	shared, isComplete := v.SettingsFor(name, v.find(c.lost.ID))

	// schemeBy returns the scheme that the new member assumes for an address that has none. It is
	// https if the shared settings have any of the given TLS flags, and otherwise http.
	schemeBy := func(flags ...string) string {
		if slices.ContainsFunc(shared, func(s diagnosis.Setting) bool { return slices.Contains(flags, s.Flag) }) {
			return "https"
		}
		return "http"
	}
	peerScheme := schemeBy("peer-cert-file", "peer-auto-tls", config.ClusterKeyFlag)
	clientScheme := schemeBy("cert-file", "auto-tls", config.ClusterKeyFlag)

	// The new member normally derives its peer listener from --join. That is reliable only if its
	// peer URL has peerScheme, and all members have the same peer port. Otherwise the settings name
	// the listener with --listen-peer-urls.
	peerURL, _ := neturl.Parse(c.successor.PeerURLs[0]) // the cluster has checked the URLs
	addresses, allHaveItsPort := joinAddresses(membership.WithoutReplicas(v.members), peerScheme, peerURL.Port())
	joinIsEnough := peerURL.Scheme == peerScheme && allHaveItsPort
	all = []diagnosis.Setting{
		diagnosis.NewSetting("name", name), diagnosis.NewSetting("join", strings.Join(addresses, ",")),
	}
	if !joinIsEnough {
		all = append(all, diagnosis.NewSetting("listen-peer-urls", listenURL(*peerURL)))
	}

	// The client listeners need a flag only if a port or scheme differs from the default.
	clientURLs := c.successorClientURLs(v, peerURL.Hostname(), clientScheme)
	isDefault := len(clientURLs) == 1 && clientURLs[0].Port() == "2379" && clientURLs[0].Scheme == clientScheme
	if !isDefault {
		var listeners []string
		for _, u := range clientURLs {
			listeners = append(listeners, listenURL(u))
		}
		all = append(all, diagnosis.NewSetting("listen-client-urls", strings.Join(listeners, ",")))
	}

	// A new member opens a port that it has derived from --join only if it is told to. Members that
	// have not told their settings may have certificates.
	derivesOpenPort := joinIsEnough && peerScheme == "http" || isDefault && clientScheme == "http"
	isKnownOpen := isComplete || peerURL.Scheme == "http"
	if derivesOpenPort && isKnownOpen && !config.IsLoopback(peerURL.Hostname()) {
		all = append(all, diagnosis.NewSetting("insecure", "true"))
	}
	return append(all, shared...), isComplete
}

// joinAddresses returns the addresses for --join: those of all members except any that is being
// replaced. An address omits its scheme if that is defaultScheme, and its port if that is 2380.
// allHavePort reports whether all the listed members use port as their peer port.
func joinAddresses(members []membership.Member, defaultScheme, port string) (addresses []string, allHavePort bool) {
	allHavePort = true
	for _, m := range members {
		u, err := neturl.Parse(m.PeerURLs[0])
		// The cluster has checked the URLs, so err is not expected. A member that is being replaced
		// has a placeholder URL at which no server listens.
		if err != nil || m.IsBeingReplaced() {
			continue
		}
		address := strings.TrimSuffix(u.Host, ":2380")
		if u.Scheme != defaultScheme {
			address = u.Scheme + "://" + address
		}
		addresses = append(addresses, address)
		if u.Port() != port {
			allHavePort = false
		}
	}
	return addresses, allHavePort
}

// successorClientURLs returns the URLs at which clients reach the new member on its host. The
// schemes and ports are those of the lost member if they are known, and otherwise the defaults.
func (c *replacer) successorClientURLs(v *clusterView, hostname, defaultScheme string) (urls []neturl.URL) {
	for _, text := range c.lost.ClientURLs {
		if old, err := neturl.Parse(text); err == nil && strings.HasPrefix(old.Scheme, "http") {
			u := neturl.URL{Scheme: old.Scheme, Host: net.JoinHostPort(hostname, old.Port())}
			if !slices.Contains(urls, u) {
				urls = append(urls, u)
			}
		}
	}
	if len(urls) == 0 {
		urls = []neturl.URL{{Scheme: defaultScheme, Host: net.JoinHostPort(hostname, "2379")}}
	}
	if !v.ServesClientsWithTLS() {
		return urls
	}

	// With only https URLs, a new member that lacks certificates refuses to start. It does not
	// serve clients without TLS by mistake.
	secure := slices.DeleteFunc(slices.Clone(urls), func(u neturl.URL) bool { return u.Scheme != "https" })
	if len(secure) > 0 {
		return secure
	}
	return []neturl.URL{{Scheme: "https", Host: urls[0].Host}}
}

// listenURL returns the URL at which a member listens that others reach at u. A member can listen
// only at IP addresses.
func listenURL(u neturl.URL) string {
	if net.ParseIP(u.Hostname()) == nil {
		u.Host = net.JoinHostPort("0.0.0.0", u.Port())
	}
	return u.String()
}
