package online

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	neturl "net/url"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/console"
	"github.com/dolmen-io/dolmen/internal/tools/console/backend"
)

// consoleCall is a call of "console".
type consoleCall struct {
	*command.Process
	listen, url string
	noBrowser   bool
	isReadOnly  bool
	backup      consoleArchive
	cluster     backend.Standalone
}

// ConsoleCommand returns the command "console".
func ConsoleCommand(p *command.Process) *cobra.Command {
	c := &consoleCall{Process: p}
	cmd := &cobra.Command{
		Use:   "console",
		Short: "Show the keys of a running cluster in a browser",
		Long: `Serves a web console that shows the keys, members and users of a Dolmen or etcd cluster, until you
press Ctrl-C. Before the console changes a value, it shows you the difference.

The command prints an address with a one-time key, which admits one browser. After each use, it
prints a new address.

The console uses the credentials in the flags, or the credentials of the user that signs in. Unlike
other commands, the console does not act as root with --cluster-key. It uses the key only to
connect, so you must sign in if authentication is on. The connection flags and environment variables
are the same as etcdctl's.`,
		Example: "  dolmen console\n  dolmen console --endpoints 10.0.0.1:2379 --user alice",
		Args:    command.OnlyFlags("endpoints"),
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if c.cluster.Access, err = readAccess(cmd.Flags(), p.Environ); err != nil {
				return err
			}
			c.cluster.Access.KeyUser = "" // browsers must not act as root

			// Ask for a missing password now, and keep it. The connections for browsers are opened
			// later, and cannot use the terminal.
			if err := separateCredentials(c.cluster.Access, cmd.InOrStdin(), p.Stderr); err != nil {
				return command.Failure(err)
			}
			c.cluster.TLSFlags = repeatTLSFlags(cmd.Flags())
			c.cluster.Archive, c.cluster.ArchiveFlags = c.backup.newArchive(), c.backup.repeatFlags()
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
	command.SurviveClosedOutput()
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
		Connect: c.cluster.Connect, Survey: c.cluster.Survey, PrintKey: printKey,
		ClusterName: strings.Join(c.cluster.Access.Endpoints, ", "),
		Hosts:       []string{address.Hostname()}, HasTLS: address.Scheme == "https", IsReadOnly: c.isReadOnly,
		WithoutPassword: c.commandForRoot(),
	})
	defer handler.Close()
	removeBrowserFile := c.leadToConsole(address, firstLink)
	defer removeBrowserFile()

	// The endpoints are checked in the background.
	stopCheck := chans.Start(ctx, c.warnOfAccess)
	defer stopCheck()

	server := &http.Server{Handler: handler, ReadHeaderTimeout: headerTimeout}
	stopWatching := context.AfterFunc(ctx, func() { _ = server.Close() })
	defer stopWatching()
	if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// commandForRoot returns the commands that start this console with a certificate for root, or ""
// without a cluster key. The users of a cluster with a key often have no passwords.
func (c *consoleCall) commandForRoot() string {
	access := c.cluster.Access
	if access.ClusterKey == "" {
		return ""
	}
	// The files of an earlier console may have expired, or be of a retired key.
	dir := "root-" + time.Now().Format("20060102-150405")
	flags := fmt.Sprintf(" --cacert=%[1]s/ca.crt --cert=%[1]s/root.crt --key=%[1]s/root.key", dir)
	flags += c.cluster.ArchiveFlags
	if c.isReadOnly {
		flags += " --read-only"
	}
	// The first command refuses to overwrite its files, and the second then uses those.
	return "dolmen certs client root --out-dir=" + dir + " --valid-for=30d --cluster-key=" +
		command.Quote(access.ClusterKey) + "; " + access.CommandLine("console", flags)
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

// warnOfAccess prints what is wrong with the endpoints and the user. The console runs anyway,
// because the cluster may start later.
func (c *consoleCall) warnOfAccess(ctx context.Context) {
	c.cluster.CheckAccess(ctx, func(err error) {
		if ctx.Err() == nil { // otherwise the console is ending, which may have caused err
			fmt.Fprintln(c.Stderr, "Warning:", command.PrintableLines(err.Error()))
		}
	})
}
