package online

import (
	"context"
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	neturl "net/url"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/console"
	"github.com/dolmen-io/dolmen/internal/console/host"
	"github.com/dolmen-io/dolmen/internal/keyspace/past"
)

// consoleCall is a call of "console".
type consoleCall struct {
	*command.Process
	listen, url string
	noBrowser   bool
	isReadOnly  bool
	backup      consoleArchive
	archive     *past.Archive // for all browsers; nil without --backup
	access      *access
	tlsFlags    string // quoted for a shell
}

// ConsoleCommand returns the command "console".
func ConsoleCommand(p *command.Process) *cobra.Command {
	c := &consoleCall{Process: p}
	cmd := &cobra.Command{
		Use:   "console",
		Short: "Show the keys of a running cluster in a browser",
		Long: "Serves pages with the keys, members and users of a cluster, until Ctrl-C. A value is changed only " +
			"after a page has\n" +
			"shown the difference. Works with clusters of etcd too.\n\n" +
			"Each printed address opens one browser. The pages use the credentials in the flags, or those of " +
			"the user that signs in.\n" +
			"Flags and environment are etcdctl's.",
		Example: "  dolmen console\n  dolmen console --endpoints 10.0.0.1:2379 --user alice",
		Args:    command.OnlyFlags("endpoints"),
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if c.access, err = readAccess(cmd.Flags(), p.Environ); err != nil {
				return err
			}

			// Ask for a missing password now, and keep it. The connections for browsers are opened
			// later, and cannot use the terminal.
			if c.access.user, c.access.password, err = c.access.credentials(cmd.InOrStdin(), p.Stderr); err != nil {
				return command.Failure(err)
			}
			c.tlsFlags = repeatTLSFlags(cmd.Flags())
			c.archive = c.backup.newArchive()
			return p.RunInterruptible(cmd.Context(), c.serve)
		},
	}
	addAccessFlags(cmd.Flags(), accessFlags()...)
	cmd.Flags().StringVar(&c.listen, "listen", "localhost:2388",
		"address of the console. Pages and passwords are not encrypted")
	cmd.Flags().StringVar(&c.url, "url", "",
		"URL of the console for browsers, if it is behind a proxy, as in https://example.com/console/")
	cmd.Flags().BoolVar(&c.noBrowser, "no-browser", false,
		"only print the address. Otherwise a console in a terminal opens $BROWSER or the desktop's browser")
	cmd.Flags().BoolVar(&c.isReadOnly, "read-only", false, "offer no pages that create, change or delete keys")
	c.backup.addFlags(cmd.Flags(), p)
	return cmd
}

// headerTimeout limits how long a browser may take to send the header of a request.
const headerTimeout = 10 * time.Second

// serve serves browsers until ctx ends.
func (c *consoleCall) serve(ctx context.Context) error {
	var err error
	if c.listen, err = parseListen(c.listen); err != nil {
		return err
	}
	listener, err := net.Listen("tcp", c.listen)
	if err != nil {
		return fmt.Errorf("%w; choose another address with --listen", err)
	}
	address, err := c.findURL(listener.Addr())
	if err != nil {
		return errors.Join(err, listener.Close())
	}

	// Each browser needs a one-time key to enter the console. console.New calls printKey with the
	// first key before it returns. That sets firstLink, which leadToConsole opens in a browser.
	var firstLink string
	printKey := func(key string, isFirst bool) {
		text := "For another browser:"
		if isFirst {
			text = "Open this address in a browser:"
			firstLink = address.String() + "?key=" + key
		}
		fmt.Fprintf(c.Stdout, "%s\n  %v?key=%s\n", text, address, key)
	}
	handler := console.New(console.Config{
		Connect: c.connect, PrintKey: printKey, Hosts: []string{address.Hostname()}, HasTLS: address.Scheme == "https",
		IsReadOnly: c.isReadOnly, Survey: c.survey,
	})
	defer handler.Close()
	removeBrowserFile := c.leadToConsole(address, firstLink)
	defer removeBrowserFile()

	// The endpoints are checked in the background. On return, cancel ends the check before Wait.
	var checking sync.WaitGroup
	defer checking.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	checking.Go(func() { c.warnOfAccess(ctx) })

	server := &http.Server{Handler: handler, ReadHeaderTimeout: headerTimeout}
	stopWatching := context.AfterFunc(ctx, func() { _ = server.Close() })
	defer stopWatching()
	if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// parseListen returns the host and port of --listen. It accepts a URL too, because the flags of a
// member have that form.
func parseListen(flag string) (string, error) {
	scheme, address, isURL := strings.Cut(flag, "://")
	if !isURL {
		return flag, nil
	}
	address = strings.TrimSuffix(address, "/")
	if scheme != "http" || address == "" || strings.Contains(address, "/") {
		return "", fmt.Errorf(
			"--listen=%s: give a host and port, as in localhost:2388; for TLS or a path, use a proxy and --url", flag)
	}
	return address, nil
}

// findURL returns the URL for browsers, which ends with a slash.
func (c *consoleCall) findURL(listening net.Addr) (*neturl.URL, error) {
	if c.url != "" {
		u, err := neturl.Parse(c.url)
		if err != nil || u.Host == "" {
			return nil, fmt.Errorf("--url=%s is no URL; give one as in https://example.com/console/", c.url)
		}
		u.Path = strings.TrimSuffix(u.Path, "/") + "/"
		return u, nil
	}

	name, _, err := net.SplitHostPort(c.listen)
	if err != nil {
		return nil, err
	}
	// The port comes from the listener, because --listen may have port 0.
	boundIP, port, err := net.SplitHostPort(listening.String())
	if err != nil {
		return nil, err
	}

	urlHost := name
	switch {
	case name == "" || net.ParseIP(name).IsUnspecified(): // the console listens on all addresses
		urlHost = "localhost"
	case name == "localhost":
		// A browser may resolve "localhost" to 127.0.0.1 or ::1, but the console listens on only
		// one of them. Another user of the machine could listen on the other one, and receive the
		// browser's one-time key. So the URL names the IP address.
		urlHost = boundIP
	}
	return &neturl.URL{Scheme: "http", Host: net.JoinHostPort(urlHost, port), Path: "/"}, nil
}

// connect connects to the cluster as the user with the given name and password. If name is empty,
// it uses the credentials in the flags.
func (c *consoleCall) connect(_ *host.Browser, name, password string) (console.Cluster, error) {
	a := *c.access
	if name != "" {
		a.user, a.password, a.token = name, password, ""
	}
	a.withoutGRPC = a.findWithoutGRPC(context.Background())
	if a.user != "" { // a login at a wrong endpoint would only time out
		if err := a.checkEndpoints(context.Background()); err != nil {
			return nil, err
		}
	}

	// There is no terminal to ask for a password, so in and out are nil.
	client, err := newConnection(&a, nil, nil)
	if name == "" && errors.Is(err, rpctypes.ErrAuthFailed) { // the password in the flags is wrong
		return nil, &console.EndpointError{Endpoints: strings.Join(a.endpoints, ","), RefusedUser: a.user}
	}
	if err != nil {
		return nil, explainLogin(err)
	}
	if client.Username == "" {
		// The pages need the name to read the user's roles. It causes no login without a password.
		client.Username = a.findImpliedUser()
	}
	return &consoleCluster{
		connection: client, tlsFlags: c.tlsFlags, archive: c.archive, archiveFlags: c.backup.repeatFlags(),
	}, nil
}

// findImpliedUser returns the user that the token or else the certificate names, "" if there is
// none. It verifies neither: members do that for each request.
func (a *access) findImpliedUser() string {
	if a.token != "" {
		var claims struct{ Username string }
		if parts := strings.Split(a.token, "."); len(parts) == 3 {
			if text, err := base64.RawURLEncoding.DecodeString(parts[1]); err == nil {
				_ = json.Unmarshal(text, &claims) // a damaged token names no user
			}
		}
		return claims.Username
	}
	pair, err := tls.LoadX509KeyPair(a.cert, a.key)
	if err != nil { // as without these flags
		return ""
	}
	return pair.Leaf.Subject.CommonName
}

// survey implements console.Config.Survey: it asks all members for their health, as "status" does.
//
// The survey must work in a cluster without a majority, where a login fails. So it sends the
// password itself with each request for a status page. It logs in only for members that need a
// token, such as those of etcd.
func (c *consoleCall) survey(ctx context.Context) (*console.Status, error) {
	withUser := *c.access
	withUser.timeout = statusLoginTimeout // without a majority, a login would hold up the survey

	// Create the client without the user, or newMemberClient would log in at once.
	members, err := newMemberClient(withUser.withoutUser(), nil, nil)
	if err != nil {
		return nil, err
	}
	defer members.client.CloseIdleConnections()
	members.token = withUser.token // a token from the flags needs no login

	// The commands that the status page suggests must reach the cluster as the console does, so
	// s.flags gives them the same TLS flags and user.
	s := &statusCall{access: &withUser, client: members, timeout: surveyTimeout, flags: c.tlsFlags}
	if withUser.user != "" {
		s.flags += repeatUserFlag(withUser.user)
	}
	const withSamples = true
	return s.surveyForConsole(ctx, withSamples), nil
}
