package standby

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

// requestTimeout limits a request to the other site, including the connection and the login. It
// outlasts an election there.
const requestTimeout = 5 * time.Second

// link is a connection to one member of the other site.
type link struct {
	*remote.Connection
	endpoint string
	isEtcd   atomic.Bool // the member lacks the service for sites
}

// access returns how this member logs in at another site. named has the addresses that decide
// whether the password may be sent without TLS.
func (s *Site) access(named []string) *remote.Access {
	given, own := &s.Flags.Standby, &s.Flags.ClientTLS
	a := &remote.Access{
		Endpoints: named, User: given.Login(), DialTimeout: requestTimeout, FlagPrefix: "standby-",
		CACert: cmp.Or(given.CAFile, own.TrustedCAFile),
		Cert:   cmp.Or(given.CertFile, own.ClientCertFile, own.CertFile),
		Key:    cmp.Or(given.KeyFile, own.ClientKeyFile, own.KeyFile),
	}
	a.UseClusterKey(own.ClusterKey)
	return a
}

// dialAgain returns a second link to the same address, which needs no login.
func (l *link) dialAgain(ctx context.Context) (*link, error) {
	conn, err := l.Redial(ctx)
	if err != nil {
		return nil, err
	}
	second := &link{Connection: conn, endpoint: l.endpoint}
	second.isEtcd.Store(l.isEtcd.Load())
	return second, nil
}

// close may be called on nil.
func (l *link) close() {
	if l != nil {
		l.Close()
	}
}

// isCertificateError reports whether a server has answered, but one side distrusts the other. gRPC
// passes on only the text.
func isCertificateError(err error) bool {
	return strings.Contains(err.Error(), "x509: ") || strings.Contains(err.Error(), "remote error: tls: ")
}

// isProtocolError reports whether a server has accepted the connection, but has not spoken gRPC. A
// load balancer without members does that too.
func isProtocolError(err error) bool {
	return strings.Contains(err.Error(), "server preface") || strings.Contains(err.Error(), "handshake failed")
}

// needsOperator reports whether an error comes from a running member, and will not pass by itself.
func needsOperator(err error) bool {
	return err != nil && (remote.NeedsOtherLogin(err) || isCertificateError(err) ||
		errors.As(err, new(*divergedError)) || errors.Is(err, errSeveralClusters) || errors.Is(err, errEtcdTooOld))
}

// describe returns an error as a text for the operator.
func describe(err error) string {
	if err == nil {
		return ""
	}
	text := rpcerr.Text(err)
	switch {
	case remote.NeedsOtherLogin(err):
		text += "; set --standby-user or --standby-cert to a user with the role root"
	case isCertificateError(err):
		text += "; check --standby-cacert and --standby-cert, and that this is a port for clients. " +
			"Without them, both sites need the same --cluster-key, if one has it"
	case isProtocolError(err):
		text += "; check http:// or https://, and that this is a port for clients"
	}
	return text
}

// pauseAfter returns how long to wait after an error. Each login costs the other site a bcrypt hash,
// so errors that need an operator get a long pause.
func pauseAfter(err error) time.Duration {
	switch {
	case needsOperator(err):
		return requestTimeout
	case err != nil && isProtocolError(err):
		return time.Second // both sides log each attempt
	}
	return retryPause
}

// asker asks a member of another site for its position.
type asker = func(context.Context, *link) (*position, error)

// attempt is the result of asking one endpoint. link is nil or open, also after an error.
type attempt struct {
	link *link
	at   *position
	err  error
}

func askAt(ctx context.Context, access *remote.Access, endpoint string, ask asker) (a attempt) {
	conn, err := access.Dial(ctx, endpoint)
	if err == nil {
		a.link = &link{Connection: conn, endpoint: endpoint}
		a.at, err = ask(ctx, a.link)
	}
	if err != nil {
		a.err = fmt.Errorf("%s: %w", endpoint, err)
	}
	return a
}

// connect tries all endpoints at once, and returns the first link on which ask succeeds. If none
// does, it returns the error that says most.
func (s *Site) connect(ctx context.Context, endpoints []string, ask asker) (*link, *position, error) {
	return connectWith(ctx, s.access(endpoints), endpoints, ask)
}

func connectWith(
	ctx context.Context, access *remote.Access, endpoints []string, ask asker,
) (found *link, at *position, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	attempts := make(chan attempt)
	for _, endpoint := range endpoints {
		go func() { attempts <- askAt(ctx, access, endpoint, ask) }()
	}

	allDiverged := true
	for range endpoints {
		a := <-attempts
		allDiverged = allDiverged && errors.As(a.err, new(*divergedError))
		if a.err == nil && found == nil {
			found, at = a.link, a.at
			cancel()
			continue
		}
		a.link.close()
		err = chooseError(err, a.err)
	}
	if found != nil {
		return found, at, nil
	}
	if end, ok := errors.AsType[*divergedError](err); ok && end.isForeign && !allDiverged {
		err = errors.New(err.Error() + "; if it was restored or founded anew, run `dolmen cluster follow`")
	}
	return nil, nil, cmp.Or(err, errNoAddress)
}

// chooseError prefers the error of a running member.
func chooseError(first, second error) error {
	isAnswer := func(err error) bool { return needsOperator(err) || errors.As(err, new(*canceledError)) }
	if first == nil || isAnswer(second) && !isAnswer(first) {
		return second
	}
	return first
}

var (
	errNoAddress       = errors.New("no address of the other site is known")
	errSeveralClusters = errors.New("the addresses lead to different clusters")
)

// askAll asks all endpoints, and returns one answer. It fails if two clusters answer, because
// chance would decide which of them is copied.
func (s *Site) askAll(ctx context.Context, endpoints []string, ask asker) (at *position, err error) {
	attempts := make([]attempt, len(endpoints))
	chans.Each(endpoints, func(i int, endpoint string) {
		attempts[i] = askAt(ctx, s.access(endpoints), endpoint, ask)
		attempts[i].link.close()
	})

	var first *link
	for _, a := range attempts {
		switch {
		case a.err != nil:
			err = chooseError(err, a.err)
		case at == nil:
			first, at = a.link, a.at
		case a.at.Cluster != at.Cluster:
			return nil, fmt.Errorf("%w: %s to %x, and %s to %x; name only those of one", errSeveralClusters,
				first.endpoint, at.Cluster, a.link.endpoint, a.at.Cluster)
		}
	}
	if at == nil {
		return nil, cmp.Or(err, errNoAddress)
	}
	return at, nil
}
