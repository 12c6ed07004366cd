// Package online has the commands that are clients of a running cluster: those of etcdctl, and
// Dolmen's own.
package online

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	envflags "go.etcd.io/etcd/pkg/v3/flags"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/console/host"
)

// access has the endpoints, certificates and user with which a tool connects to a cluster.
type access struct {
	endpoints             []string
	cacert, cert, key     string
	skipVerify            bool // the certificates of members are not checked
	user, password, token string
	// dialTimeout bounds connecting, timeout a request.
	dialTimeout, timeout time.Duration
	// flagPrefix is the beginning of the flags' names, for errors: "from-" if they are
	// --from-cacert and so on.
	flagPrefix string
	// withoutGRPC has the endpoints that a gRPC client leaves out, unless it has no others.
	withoutGRPC []string
	// browser carries all requests of the console of a member. It is nil for all other tools.
	browser *host.Browser
}

// accessFlags returns the names of etcdctl's global flags for the access to a cluster.
func accessFlags() []string {
	return []string{
		"endpoints", "cacert", "cert", "key", "insecure-skip-tls-verify", "user", "password", "auth-jwt-token",
		"dial-timeout", "command-timeout",
	}
}

// accessFlagsWithoutTimeouts returns accessFlags without --dial-timeout and --command-timeout.
func accessFlagsWithoutTimeouts() []string {
	return slices.DeleteFunc(accessFlags(), func(name string) bool {
		return name == "dial-timeout" || name == "command-timeout"
	})
}

// addAccessFlags gives a tool some of etcdctl's global flags, with their names, defaults and texts.
func addAccessFlags(flags *pflag.FlagSet, names ...string) {
	etcdctl := &cobra.Command{}
	addCtlFlags(etcdctl)
	for _, name := range names {
		flags.AddFlag(etcdctl.PersistentFlags().Lookup(name))
	}
	command.SetSection(flags, command.ConnectionFlags, names...)
}

// noVariableAnnotation marks a flag that readAccess does not read from the environment.
const noVariableAnnotation = "no-variable"

// readAccess returns the endpoints, credentials and timeouts with which a command reaches a
// cluster. A command need not define all of these flags.
//
// As in etcdctl, a flag that was not given is set from the environment, for example --endpoints
// from ETCDCTL_ENDPOINTS. A flag with noVariableAnnotation is not. If --user=NAME comes without a
// password, it gets the one in ETCDCTL_USER=NAME:PASSWORD.
func readAccess(flags *pflag.FlagSet, environ []string) (*access, error) {
	completeUserFlag(flags, environ)
	for _, name := range accessFlags() {
		f, variable := flags.Lookup(name), envflags.FlagToEnv("ETCDCTL", name)
		value := command.Getenv(environ, variable)
		takesVariable := f != nil && !f.Changed && f.Annotations[noVariableAnnotation] == nil
		if !takesVariable || value == "" {
			continue
		}
		if err := f.Value.Set(value); err != nil {
			return nil, fmt.Errorf("%s: %w", variable, err)
		}
	}

	// The getters fail for a flag that the command does not have. Its field then stays zero.
	text := func(name string) string {
		value, _ := flags.GetString(name)
		return value
	}
	a := &access{cacert: text("cacert"), cert: text("cert"), key: text("key"),
		user: text("user"), password: text("password"), token: text("auth-jwt-token")}
	a.endpoints, _ = flags.GetStringSlice("endpoints")
	a.skipVerify, _ = flags.GetBool("insecure-skip-tls-verify")
	a.dialTimeout, _ = flags.GetDuration("dial-timeout")
	a.timeout, _ = flags.GetDuration("command-timeout")
	return a, nil
}

// completeUserFlag gives --user=NAME the password in ETCDCTL_USER=NAME:PASSWORD, unless --password
// or ETCDCTL_PASSWORD is set. Members suggest commands with --user=root in their logs. Without this
// step, that flag would hide the password in the operator's environment.
func completeUserFlag(flags *pflag.FlagSet, environ []string) {
	user := flags.Lookup("user")
	if user == nil || !user.Changed || flags.Changed("password") || command.Getenv(environ, "ETCDCTL_PASSWORD") != "" {
		return
	}
	variable := command.Getenv(environ, "ETCDCTL_USER")
	if name, _, _ := strings.Cut(variable, ":"); name == user.Value.String() {
		_ = user.Value.Set(variable) // the flag takes any text
	}
}

// repeatTLSFlags returns the flags for certificates that were given, quoted for a shell, so that a
// message can name another command for the same cluster.
func repeatTLSFlags(flags *pflag.FlagSet) (text string) {
	flags.Visit(func(f *pflag.Flag) {
		if slices.Contains([]string{"cacert", "cert", "key", "insecure-skip-tls-verify"}, f.Name) {
			text += " --" + f.Name + "=" + command.Quote(f.Value.String())
		}
	})
	return text
}

// repeatUserFlag returns the flag for a user, quoted for a shell. The command then asks for the
// password.
func repeatUserFlag(name string) string { return " --user=" + command.Quote(name) }

// commandLine returns a command of dolmen for the same endpoints. flags are the other flags for the
// access, quoted for a shell.
func (a *access) commandLine(words, flags string) string {
	return "dolmen " + words + " --endpoints=" + command.Quote(strings.Join(a.endpoints, ",")) + flags
}

// credentials returns the user and the password. Without --user, the name is empty. As in etcdctl,
// the password may follow the user after a colon. If there is no password, credentials asks for it
// with out and reads it from in.
func (a *access) credentials(in io.Reader, out io.Writer) (name, password string, err error) {
	if a.browser != nil && a.password == "" { // the browser's certificate names the user, so there is no login
		return "", "", nil
	}
	if a.user == "" || a.password != "" {
		return a.user, a.password, nil
	}
	name, password, found := strings.Cut(a.user, ":")
	if !found {
		password, err = askPassword(in, out)
	}
	return name, password, err
}

// askPassword asks for a password on the terminal in. If in is no terminal, it returns an error.
func askPassword(in io.Reader, out io.Writer) (string, error) {
	if !command.IsTerminal(in) {
		return "", errors.New("--user has no password; give name:password, --password or ETCDCTL_PASSWORD")
	}
	return command.AskPassword(in, out, "Password")
}

// usesTLS reports whether to use TLS for an endpoint without a scheme. As in etcdctl, each of the
// flags for certificates means it.
func (a *access) usesTLS() bool { return a.skipVerify || a.cacert != "" || a.cert != "" || a.key != "" }

// tlsConfig returns the TLS configuration with the certificates that the flags name.
func (a *access) tlsConfig() (*tls.Config, error) {
	cfg, err := transport.TLSInfo{TrustedCAFile: a.cacert, CertFile: a.cert, KeyFile: a.key}.ClientConfig()
	if err != nil {
		return nil, fmt.Errorf("use --%[1]scacert, --%[1]scert and --%[1]skey: %[2]w", a.flagPrefix, err)
	}
	cfg.InsecureSkipVerify = a.skipVerify
	return cfg, nil
}

// clientConfig returns the configuration of a gRPC client with this access. If the user's password
// is missing, clientConfig prints a prompt to out and reads the password from in. After an error,
// cfg is incomplete and must not be used.
func (a *access) clientConfig(in io.Reader, out io.Writer) (cfg clientv3.Config, err error) {
	cfg = clientv3.Config{
		Endpoints: a.grpcEndpoints(), DialTimeout: a.dialTimeout, Token: a.token, Logger: zap.NewNop(),
	}
	if a.usesTLS() {
		if cfg.TLS, err = a.tlsConfig(); err != nil {
			return cfg, err
		}
	}
	if a.token == "" { // a client that has a token needs no login
		cfg.Username, cfg.Password, err = a.credentials(in, out)
	}

	// A console that a member serves reaches this member in memory, and the other members with this
	// member's certificate. Configure only changes cfg, so it does no harm if err is set.
	if a.browser != nil {
		a.browser.Configure(&cfg)
	}
	return cfg, err
}

// withoutUser returns a copy of the access that neither logs in nor has a token.
func (a *access) withoutUser() *access {
	anonymous := *a
	anonymous.user, anonymous.token = "", ""
	return &anonymous
}

// connect returns a client. With a user it logs in, which fails if no member answers.
func (a *access) connect(in io.Reader, out io.Writer) (*clientv3.Client, error) {
	cfg, err := a.clientConfig(in, out)
	if err != nil {
		return nil, err
	}
	cfg.MaxCallSendMsgSize = math.MaxInt32 // the cluster has a limit of its own
	client, err := clientv3.New(cfg)
	if err != nil {
		return nil, fmt.Errorf("asking %v: %w", a.endpoints, err)
	}
	return client, nil
}

// logIn returns a token of a user, or "" while authentication is off. It logs in over gRPC, as
// etcdctl does: the JSON gateway may be off, and it refuses clients whose certificates name a user.
func (a *access) logIn(name, password string) (token string, err error) {
	// Connect without the user: clientv3 would log in by itself, but does not expose its token.
	client, err := a.withoutUser().connect(nil, nil)
	if err != nil {
		return "", err
	}
	defer func() { _ = client.Close() }() // no request is in flight

	ctx, cancel := context.WithTimeout(context.Background(), a.dialTimeout+a.timeout)
	defer cancel()

	// A plain gRPC call fails early if the endpoint serves no gRPC. client.Authenticate would wait
	// for a working connection until the timeout.
	answer, err := pb.NewAuthClient(client.ActiveConnection()).Authenticate(ctx, &pb.AuthenticateRequest{
		Name:     name,
		Password: password,
	})
	switch {
	case errors.Is(rpctypes.Error(err), rpctypes.ErrAuthNotEnabled):
		return "", nil
	case err != nil:
		return "", fmt.Errorf("log in as %s: %w", name, err)
	}
	return answer.Token, nil
}

// memberClient requests the HTTP pages of a member that return JSON.
type memberClient struct {
	client *http.Client
	urls   []string // of the members; requestJSON moves the one that has answered to the front
	token  string
}

// newMemberClient returns an HTTP client for the members at the endpoints. It logs in if there is a
// user but no token. If the password is missing, it prints a prompt to out and reads the password
// from in.
//
// If reading the password or logging in fails, it returns the error together with a client that has
// no token. That client can still ask for status pages. After any other error, the client is nil.
func newMemberClient(a *access, in io.Reader, out io.Writer) (*memberClient, error) {
	cfg, err := a.tlsConfig()
	if err != nil {
		return nil, err
	}
	m := &memberClient{
		client: &http.Client{
			Transport: &http.Transport{TLSClientConfig: cfg, IdleConnTimeout: time.Minute},
			Timeout:   a.dialTimeout + a.timeout,
		},
		token: a.token,
	}
	if a.browser != nil { // a console that a member serves has its own transport to the members
		m.client.Transport = a.browser
	}

	for _, endpoint := range a.endpoints {
		if !strings.Contains(endpoint, "://") {
			scheme := "http://"
			if a.usesTLS() {
				scheme = "https://"
			}
			endpoint = scheme + endpoint
		}
		m.urls = append(m.urls, strings.TrimSuffix(endpoint, "/"))
	}
	if len(m.urls) == 0 {
		return nil, errors.New("--endpoints is empty; give the client address of a member, as in 10.0.0.1:2379")
	}

	// A login is needed only if there is a user and no token.
	if m.token != "" {
		return m, nil
	}
	name, password, err := a.credentials(in, out)
	if err != nil {
		return m, err
	}
	if name == "" {
		return m, nil
	}

	m.token, err = a.logIn(name, password)
	// logIn uses gRPC. These codes may mean that the endpoint serves only HTTP, so try that.
	if code := status.Code(err); code == codes.Unavailable || code == codes.Unimplemented {
		m.token, err = m.logInOverHTTP(name, password)
	}
	return m, err
}

// logInOverHTTP returns a token from the JSON gateway, for URLs that serve no gRPC
// (--listen-client-http-urls).
func (m *memberClient) logInOverHTTP(name, password string) (string, error) {
	request, err := json.Marshal(map[string]string{"name": name, "password": password})
	if err != nil {
		return "", err
	}
	var answer struct{ Token string }
	err = m.requestJSON(context.Background(), http.MethodPost, "/v3/auth/authenticate", request, &answer)
	return answer.Token, err
}

// requestJSON tries the members in order until one responds, and decodes its response into answer.
// It also moves on after a 404, because members of etcd in a mixed cluster lack Dolmen's paths. Any
// other response is final, even an error, and the next call tries that member first.
func (m *memberClient) requestJSON(ctx context.Context, method, path string, body []byte, answer any) error {
	var failed []error
	for i, url := range m.urls {
		resp, err := m.send(ctx, method, url+path, body)
		if err != nil {
			failed = append(failed, err)
			continue
		}
		err = decodeResponse(url+path, resp, answer)
		if errors.Is(err, errNoPage) {
			failed = append(failed, err)
			continue
		}

		m.urls[0], m.urls[i] = m.urls[i], m.urls[0]
		return err
	}
	return errors.Join(failed...)
}

// getJSON requests a URL of one member and decodes the response.
func (m *memberClient) getJSON(ctx context.Context, url string, answer any) error {
	resp, err := m.send(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	return decodeResponse(url, resp, answer)
}

// send sends a request with the token, if there is one. The caller must close the body of the
// response.
func (m *memberClient) send(ctx context.Context, method, url string, body []byte) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	if m.token != "" {
		req.Header.Set("Authorization", m.token)
	}
	return m.client.Do(req)
}

// The errors of an HTTP page that a member does not have, or does not show to this user.
var (
	errNoPage          = errors.New("the member is etcd, or older than this program, or this is its peer port or a proxy")
	errNoAdministrator = errors.New("name an administrator with --user")
)

// decodeResponse reads the body of resp, closes it, and decodes its JSON into answer. Any status
// other than 200 is an error, which wraps errNoPage for 404 and errNoAdministrator for 403.
func decodeResponse(url string, resp *http.Response, answer any) error {
	text, err := io.ReadAll(resp.Body)
	if err = errors.Join(err, resp.Body.Close()); err != nil {
		return err
	}

	// The JSON gateway returns an error as an object. Only its message is of use to the operator.
	var failed struct{ Message string }
	if resp.StatusCode != http.StatusOK && json.Unmarshal(text, &failed) == nil && failed.Message != "" {
		text = []byte(failed.Message)
	}
	switch {
	case resp.StatusCode == http.StatusNotFound:
		return fmt.Errorf("%s does not exist: %w", url, errNoPage)
	case resp.StatusCode == http.StatusForbidden:
		return fmt.Errorf("%s: %s; %w", url, strings.TrimSpace(string(text)), errNoAdministrator)
	case resp.StatusCode != http.StatusOK:
		return fmt.Errorf("%s: %s: %s", url, resp.Status, strings.TrimSpace(string(text)))
	}
	if err := json.Unmarshal(text, answer); err != nil {
		return fmt.Errorf("%s: %w", url, err)
	}
	return nil
}
