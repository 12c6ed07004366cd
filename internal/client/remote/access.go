// Package remote is the client with which commands and the console ask a running cluster of Dolmen
// or etcd. An [Access] says how to reach the cluster. A [Client] finds its members, requests their
// pages, and collects their state.
//
// [Client.FindMembers] and [Client.ReadMembers] need a majority. They return each [Member] of the
// agreed list with its exact position in the log, and are cheap enough for polling.
// [Client.Survey] works without a majority, and so without an agreed list. It only collects what
// each address says, and the package diagnosis concludes which members there are.
package remote

import (
	"context"
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// Access has the endpoints, certificates and user with which a tool connects to a cluster.
type Access struct {
	Endpoints             []string
	CACert, Cert, Key     string
	SkipVerify            bool // the certificates of members are not checked
	User, Password, Token string
	// ClusterKey is a file that takes the place of CACert, Cert and Key. The certificate from it
	// names KeyUser, which may be empty.
	ClusterKey, KeyUser string
	// DialTimeout bounds connecting, Timeout a request.
	DialTimeout, Timeout time.Duration
	// Context is the name of the context that has supplied the endpoints, if any.
	Context string
	// AdviceFlags lead another command to the same cluster, see Aim. They are quoted for a shell,
	// and are empty if the operator has named no cluster.
	AdviceFlags string
	// FlagPrefix is the beginning of the flags' names, for errors: "from-" if they are
	// --from-cacert and so on.
	FlagPrefix string
	// WithoutGRPC has the endpoints that a gRPC client leaves out, unless it has no others.
	WithoutGRPC []string
	// AwaitsRate makes the calls and watches of a gRPC client wait while a limit on the rate
	// refuses them. If their context ends first, they fail with the refusal.
	AwaitsRate bool
	// Browser carries all requests of the console of a member. It is nil for all other tools.
	Browser Browser

	// named has the operator's endpoints in the access of a Client, and is nil before. So a copy
	// for a member's advertised URL protects the credentials as the original does.
	named []string
}

// Browser carries the requests that the console of a member makes for one browser.
type Browser interface {
	http.RoundTripper
	// Configure completes the configuration of a gRPC client with one endpoint.
	Configure(*clientv3.Config)
	// HasTLS reports whether the browser has connected with TLS.
	HasTLS() bool
}

// ErrNoPassword is the error for an Access that has a user, but no password.
var ErrNoPassword = errors.New("--user has no password; give name:password, --password or ETCDCTL_PASSWORD")

// UseClusterKey makes an access without certificate files use a cluster key, unless path is empty.
// The access then acts as root, if it has no other user.
func (a *Access) UseClusterKey(path string) {
	if path == "" || a.HasFiles() {
		return
	}
	a.ClusterKey = path
	if a.User == "" && a.Token == "" {
		a.KeyUser = "root"
	}
}

// AskClientAuthorities returns the encoded names of the CAs whose certificates the member at a
// client URL accepts. The result is empty if the member does not tell them.
func (a *Access) AskClientAuthorities(ctx context.Context, url string) (names [][]byte) {
	address, usesTLS := strings.CutPrefix(url, "https://")
	cfg, err := a.TLSConfig()
	if !usesTLS || err != nil || cfg == nil {
		return nil
	}

	// The handshake goes on as usual, so that the member logs no refusal.
	cfg = cfg.Clone()
	choose := cfg.GetClientCertificate
	cfg.GetClientCertificate = func(request *tls.CertificateRequestInfo) (*tls.Certificate, error) {
		names = request.AcceptableCAs
		switch {
		case choose != nil:
			return choose(request)
		case len(cfg.Certificates) > 0:
			return &cfg.Certificates[0], nil
		}
		return &tls.Certificate{}, nil
	}
	if conn, err := (&tls.Dialer{Config: cfg}).DialContext(ctx, "tcp", address); err == nil {
		_ = conn.Close() // nothing was sent
	}
	return names
}

// HasFiles reports whether the access names a CA, a certificate or its key.
func (a *Access) HasFiles() bool { return a.CACert != "" || a.Cert != "" || a.Key != "" }

// CommandLine returns a command of dolmen for the same endpoints. flags are the other flags for the
// access, quoted for a shell.
func (a *Access) CommandLine(words, flags string) string {
	return "dolmen " + words + " --endpoints=" + display.ShellLine(strings.Join(a.Endpoints, ",")) + flags
}

// advisedCommand matches a command for a cluster between backquotes, and a word after it which says
// that another cluster is meant.
var advisedCommand = regexp.MustCompile(
	"`dolmen (?:status|cluster|ctl|undo|history|certs unrevoke)\\b[^`\n]*`( at | there)?")

// Aim adds AdviceFlags to the commands between backquotes in a text. Members, and packages that do
// not know how the operator reaches the cluster, advise such commands.
func (a *Access) Aim(text string) string {
	return advisedCommand.ReplaceAllStringFunc(text, func(command string) string {
		line, isForThis := strings.CutSuffix(command, "`")
		if !isForThis || strings.Contains(line, " --endpoints") || strings.HasSuffix(line, a.AdviceFlags) {
			return command
		}
		return line + a.AdviceFlags + "`"
	})
}

// NameCluster returns the words by which a question before a change names the cluster.
func (a *Access) NameCluster() string {
	name := "the cluster at " + strings.Join(a.Endpoints, ",")
	if a.Context != "" {
		name += " (context " + a.Context + ")"
	}
	return name
}

// Credentials returns the user and the password. Without --user, the name is empty. As in etcdctl,
// the password may follow the user after a colon. If there is no password, the error is
// ErrNoPassword.
func (a *Access) Credentials() (name, password string, err error) {
	if a.Browser != nil && a.Password == "" { // the browser's certificate names the user, so there is no login
		return "", "", nil
	}
	if a.User == "" || a.Password != "" {
		return a.User, a.Password, nil
	}
	name, password, found := strings.Cut(a.User, ":")
	if !found {
		err = ErrNoPassword
	}
	return name, password, err
}

// FindImpliedUser returns the user that the token or else the certificate names, "" if there is
// none. It verifies neither: members do that for each request.
func (a *Access) FindImpliedUser() string {
	if a.Token != "" {
		var claims struct{ Username string }
		if parts := strings.Split(a.Token, "."); len(parts) == 3 {
			if text, err := base64.RawURLEncoding.DecodeString(parts[1]); err == nil {
				_ = json.Unmarshal(text, &claims) // a damaged token names no user
			}
		}
		return claims.Username
	}
	pair, err := certs.ReadKeyPair(a.Cert, a.Key)
	if err != nil { // as without these flags
		return a.KeyUser
	}
	return pair.Leaf.Subject.CommonName
}

// usesTLS reports whether to use TLS for an endpoint without a scheme. As in etcdctl, each of the
// flags for certificates means it.
func (a *Access) usesTLS() bool { return a.SkipVerify || a.HasFiles() || a.ClusterKey != "" }

// TLSConfig returns the TLS configuration with the certificates that the flags name.
func (a *Access) TLSConfig() (*tls.Config, error) {
	cfg, err := a.loadCertificates()
	if err != nil {
		return nil, err
	}
	cfg.InsecureSkipVerify = a.SkipVerify
	return cfg, nil
}

func (a *Access) loadCertificates() (*tls.Config, error) {
	if a.ClusterKey != "" {
		key, err := certs.ReadClusterKey(a.ClusterKey)
		if err != nil {
			return nil, err
		}
		return key.ClientConfig(a.KeyUser), nil
	}

	cfg, err := a.loadFiles()
	if err != nil {
		return nil, fmt.Errorf("use --%[1]scacert, --%[1]scert and --%[1]skey: %[2]w", a.FlagPrefix, err)
	}
	return cfg, nil
}

// loadFiles reads CACert, Cert and Key, in all the forms that a member or etcd's client accepts.
func (a *Access) loadFiles() (*tls.Config, error) {
	cfg := &tls.Config{MinVersion: tls.VersionTLS12}
	if a.Cert != "" || a.Key != "" {
		if _, err := certs.ReadKeyPair(a.Cert, a.Key); err != nil {
			return nil, err
		}
		// Each handshake reads the files again, so that a proxy or a standby finds renewed ones.
		certFile, keyFile := a.Cert, a.Key
		cfg.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return certs.ReadKeyPair(certFile, keyFile)
		}
	}
	if a.CACert == "" {
		return cfg, nil
	}

	var err error
	_, cfg.RootCAs, err = certs.ReadAuthorities(a.CACert)
	if cfg.RootCAs != nil && !a.VerifiesMembers() { // as in etcdctl, the file needs no certificate then
		return cfg, nil
	}
	return cfg, err
}

// VerifiesMembers reports whether an access with certificate files needs a CA. It needs none if it
// skips the verification, or if it has endpoints and all of them are without TLS.
func (a *Access) VerifiesMembers() bool {
	mayUseTLS := func(endpoint string) bool { return !strings.HasPrefix(endpoint, "http://") }
	return !a.SkipVerify && (len(a.Endpoints) == 0 || slices.ContainsFunc(a.Endpoints, mayUseTLS))
}

// ClientConfig returns the configuration of a gRPC client with this access. After an error, cfg is
// incomplete and must not be used.
func (a *Access) ClientConfig() (cfg clientv3.Config, err error) {
	cfg = clientv3.Config{
		Endpoints: a.GRPCEndpoints(), DialTimeout: a.DialTimeout, Token: a.Token, Logger: zap.NewNop(),
	}
	if a.usesTLS() {
		if cfg.TLS, err = a.TLSConfig(); err != nil {
			return cfg, err
		}
	}
	if a.Token == "" { // a client that has a token needs no login
		cfg.Username, cfg.Password, err = a.Credentials()
	}

	if a.demandsTLS() {
		hasToken := a.Token != "" && a.Token != protocol.StatusMark // the mark is no secret
		guard := callGuard{hasUser: hasToken || cfg.Username != ""}
		cfg.DialOptions = append(cfg.DialOptions, grpc.WithPerRPCCredentials(guard))
	}

	if a.AwaitsRate {
		cfg.DialOptions = append(cfg.DialOptions, grpc.WithChainUnaryInterceptor(invokeAtRate),
			grpc.WithChainStreamInterceptor(openAtRate))
	}

	// A console that a member serves reaches this member in memory, and the other members with this
	// member's certificate. Configure only changes cfg, so it does no harm if err is set.
	if a.Browser != nil {
		a.Browser.Configure(&cfg)
	}
	return cfg, err
}

// WithoutUser returns a copy of the access that neither logs in nor has a token.
func (a *Access) WithoutUser() *Access {
	anonymous := *a
	anonymous.User, anonymous.Token = "", ""
	return &anonymous
}

// Connect returns a client. With a user it logs in, which fails if no member answers.
func (a *Access) Connect() (*clientv3.Client, error) {
	cfg, err := a.ClientConfig()
	if err != nil {
		return nil, err
	}
	cfg.MaxCallSendMsgSize = math.MaxInt32 // the cluster has a limit of its own
	client, err := clientv3.New(cfg)
	if err != nil {
		return nil, fmt.Errorf("asking %v: %w", a.Endpoints, err)
	}
	return client, nil
}

// FetchToken returns a token of a user, or "" while authentication is off. It logs in over gRPC, as
// etcdctl does: the JSON gateway may be off, and it refuses clients whose certificates name a user.
func (a *Access) FetchToken(name, password string) (token string, err error) {
	// Connect without the user: clientv3 would log in by itself, but does not expose its token.
	client, err := a.WithoutUser().Connect()
	if err != nil {
		return "", err
	}
	defer func() { _ = client.Close() }() // no request is in flight

	ctx, cancel := context.WithTimeout(context.Background(), a.DialTimeout+a.Timeout)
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
