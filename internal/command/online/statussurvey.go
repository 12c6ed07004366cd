package online

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptrace"
	neturl "net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/deadline"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// survey asks each member of a cluster once. It writes nothing, unless a member needs a login.
type survey struct {
	*statusCall
	anonymous *memberClient // for the pages that need no user

	// logIn returns the token of the user, "" if there is none. It logs in at most once. Most
	// surveys need no login, because the status page accepts the password. A login is needed for a
	// member whose status page is not available, and for a user name with a colon.
	logIn    func() string
	requests sync.WaitGroup

	mu struct {
		sync.Mutex
		asked    map[string]bool // by URL
		answers  []diagnosis.Answer
		loginErr error
	}
}

// survey asks each member about its state, and returns the cluster as the answers describe it. It
// asks all endpoints at once, and the other members as soon as an answer has listed them. Each
// member has the whole timeout, so that a slow endpoint does not make the others look dead. If a
// login fails or the password is wrong, survey sets c.loginErr.
func (c *statusCall) survey(ctx context.Context) *diagnosis.Cluster {
	s := &survey{statusCall: c, anonymous: &memberClient{client: markForStatus(c.client.client)}}
	defer s.anonymous.client.CloseIdleConnections()
	s.mu.asked = map[string]bool{}
	s.logIn = sync.OnceValue(s.fetchToken)
	s.start(ctx, c.client.urls)
	s.requests.Wait()

	// All requests have ended, so s.mu needs no lock.
	c.loginErr = s.mu.loginErr

	// A member that lags may refuse a password that was changed recently. So a refusal counts only
	// if no up-to-date member has accepted the password. A member is up to date if it has served
	// the linearizable read. It has accepted the password if its status page lists the members.
	isRefused := func(a diagnosis.Answer) bool { return a.Page != nil && a.Page.WrongPassword }
	isAccepted := func(a diagnosis.Answer) bool { return a.Page != nil && a.Page.Members != nil && a.Serves }
	if slices.ContainsFunc(s.mu.answers, isRefused) && !slices.ContainsFunc(s.mu.answers, isAccepted) {
		c.loginErr = fmt.Errorf("log in as %s: %w", c.access.user, rpctypes.ErrGRPCAuthFailed)
	}
	return diagnosis.NewCluster(s.mu.answers, time.Now())
}

// markForStatus returns a copy of a client whose connections have diagnosis.StatusMark. It returns
// the client of a member's console unchanged, which has no network connections.
func markForStatus(client *http.Client) *http.Client {
	original, ok := client.Transport.(*http.Transport)
	if !ok {
		return client
	}
	transport := original.Clone()
	transport.TLSClientConfig = cmp.Or(transport.TLSClientConfig, &tls.Config{})
	transport.TLSClientConfig.NextProtos = []string{"http/1.1", diagnosis.StatusMark}
	return &http.Client{Transport: statusTransport{transport}, Timeout: client.Timeout}
}

// statusTransport sends diagnosis.StatusMark as the user agent.
type statusTransport struct{ *http.Transport }

// RoundTrip implements http.RoundTripper.
func (t statusTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	r = r.Clone(r.Context())
	r.Header.Set("User-Agent", diagnosis.StatusMark)
	return t.Transport.RoundTrip(r)
}

// start begins to ask the members at those URLs that were not asked yet.
func (s *survey) start(ctx context.Context, urls []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, url := range urls {
		if s.mu.asked[url] {
			continue
		}
		s.mu.asked[url] = true
		s.requests.Go(func() {
			a := s.ask(ctx, url)
			s.mu.Lock()
			defer s.mu.Unlock()
			s.mu.answers = append(s.mu.answers, a)
		})
	}
}

// fetchToken returns the token of the user. If there is none yet, it logs in. If that fails, it
// records the error in s.mu.loginErr and returns "".
func (s *survey) fetchToken() string {
	if s.client.token != "" || s.access.user == "" || s.access.browser != nil {
		return s.client.token
	}
	client, err := newMemberClient(s.access, nil, nil)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.loginErr = err; err != nil {
		return ""
	}
	return client.token
}

// mayGetCredentials reports whether the password or the token may be sent to a URL. If the operator
// has named only endpoints with TLS, a member that lacks it must not reveal them. The same holds
// for a browser that has reached the console of a member with TLS.
func (s *survey) mayGetCredentials(url string) bool {
	isPlain := func(url string) bool { return strings.HasPrefix(url, "http:") }
	if b := s.access.browser; b != nil && b.HasTLS() { // its own member is asked in memory
		return !isPlain(url) || slices.Contains(s.client.urls, url)
	}
	return !isPlain(url) || slices.ContainsFunc(s.client.urls, isPlain)
}

// ask asks the member at a URL about itself and its cluster, and tries a linearizable read there.
// It also starts to ask the members that the answer lists. surveyCtx is the context of the
// whole survey.
func (s *survey) ask(surveyCtx context.Context, url string) (a diagnosis.Answer) {
	ctx, cancel := context.WithTimeout(surveyCtx, s.timeout)
	defer cancel()
	a.Address, a.IsEndpoint = url, slices.Contains(s.client.urls, url)
	if a.Error = s.skipped[url]; a.Error != "" {
		return a
	}

	// Connect without a login: tryRead needs no token, and a member that lags would have to apply
	// the login before it could answer. A console (s.prefersToken) already has a token, and sends
	// it so that the audit log names its user. It does not send the token to a URL without TLS if
	// all endpoints have TLS.
	thisMember := s.access.withoutUser()
	thisMember.endpoints = []string{url}
	if s.prefersToken && s.mayGetCredentials(url) {
		thisMember.token = s.client.token
	}
	client, err := thisMember.connect(nil, nil)
	if err != nil {
		a.Error = err.Error()
		return a
	}
	defer func() { _ = client.Close() }() // no request is in flight
	conn := client.ActiveConnection()

	// Try the read while the metrics and the pages are fetched. Fetching them can outlast ctx, and
	// a read that succeeds meanwhile still counts. So readCtx has no timeout. Afterwards, awaitRead
	// waits only until ctx ends.
	readCtx, endRead := context.WithCancel(surveyCtx)
	defer endRead()
	readResult := make(chan error, 1)
	s.requests.Go(func() { readResult <- tryRead(readCtx, conn) })

	// A member that has sent its metrics is alive, and gets a new timeout for its pages. So
	// askPages is called with surveyCtx instead of ctx.
	servesHTTP := s.askMetrics(ctx, conn, &a)
	if servesHTTP {
		s.askPages(surveyCtx, conn, &a)
	}
	if a.Error != "" {
		return a
	}
	for _, m := range a.List {
		s.start(surveyCtx, m.GetClientURLs())
	}

	err = awaitRead(ctx, readResult)
	a.Serves = err == nil
	// A URL that serves only HTTP pages cannot answer a read, which is no problem of the member.
	servesOnlyHTTP := err != nil && servesHTTP && lacksGRPC(err)
	if err != nil && !servesOnlyHTTP {
		a.ReadError = explainReadError(err)
	}
	return a
}

// lacksGRPC reports whether a call has failed because its address speaks HTTP, but not gRPC. gRPC
// has no types for these errors.
func lacksGRPC(err error) bool {
	signs := []string{"looked like an HTTP/1.1 header", "unexpected HTTP status code", "unexpected content-type"}
	return slices.ContainsFunc(signs, func(sign string) bool { return strings.Contains(err.Error(), sign) })
}

// awaitRead returns the result of a read. It prefers a result that is there to the end of ctx.
func awaitRead(ctx context.Context, read <-chan error) error {
	if len(read) > 0 {
		return <-read
	}
	select {
	case err := <-read:
		return err
	case <-ctx.Done():
		return status.FromContextError(ctx.Err()).Err()
	}
}

// askMetrics fetches the metrics of a member over HTTP, adds them to its answer, and reports
// whether that has worked. If not, it asks over gRPC for the member list and the status instead.
// The reason for the missing metrics is then stored in a.Unread if the member answers over gRPC,
// and in a.Error if it does not.
func (s *survey) askMetrics(ctx context.Context, conn *grpc.ClientConn, a *diagnosis.Answer) (servesHTTP bool) {
	// The trace records whether a connection was established. A member that hangs accepts the
	// connection, unlike a member that cannot be reached.
	var connected atomic.Bool
	traced := httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		ConnectDone: func(_, _ string, err error) {
			if err == nil {
				connected.Store(true)
			}
		},
		GotConn: func(httptrace.GotConnInfo) { connected.Store(true) }, // also without a new connection
	})
	failure := s.readMetrics(traced, a.Address, a)
	if failure == nil {
		return true
	}

	// The member may still answer over gRPC. A refusal of the user counts as an answer.
	reason := explainSilence(failure)
	token := s.askMemberList(ctx, conn, a)
	if err := readStatus(attachToken(ctx, token), conn, a); err == nil || isRefusal(err) {
		a.Unread = reason // the member answers, but this URL serves gRPC without HTTP pages
		return false
	}
	a.Error = reason
	a.Hangs = reason == noResponse && connected.Load()
	return false
}

// askPages adds the version and the status page of a member to its answer. If the member lacks one
// of these pages, askPages adds its list of members and its busiest clients instead. Any other
// failure is recorded in a.Unread.
func (s *survey) askPages(ctx context.Context, conn *grpc.ClientConn, a *diagnosis.Answer) {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()

	var version struct{ Dolmen string }
	err := s.anonymous.getJSON(ctx, a.Address+peers.DolmenVersionPath, &version)
	a.Build = version.Dolmen // empty after an error
	if err == nil {
		err = s.readStatusPage(ctx, a)
	}

	switch {
	case errors.Is(err, errNoPage):
		// The member runs etcd or an older version, so its list of members must come over gRPC.
		token := s.askMemberList(ctx, conn, a)
		s.askTop(ctx, token, a)
	case err != nil:
		a.Unread = explainSilence(err)
	}
}

// readStatusPage adds the status page of a member, and the members that it lists, to the answer.
// The error is errNoPage if the member has no such page.
func (s *survey) readStatusPage(ctx context.Context, a *diagnosis.Answer) error {
	client := *s.anonymous
	client.token = s.chooseAuthorization(a.Address)

	page := &diagnosis.StatusPage{}
	if err := client.getJSON(ctx, a.Address+diagnosis.StatusPath+s.query, page); err != nil {
		return err
	}
	a.Page = page
	for _, m := range page.Members {
		a.List = append(a.List,
			&pb.Member{ID: m.ID, Name: m.Name, PeerURLs: m.PeerURLs, ClientURLs: m.ClientURLs, IsLearner: m.IsLearner})
	}
	return nil
}

// chooseAuthorization returns the Authorization header for the status page at a URL, or "" if the
// request stays anonymous. It may log in.
func (s *survey) chooseAuthorization(url string) string {
	if !s.mayGetCredentials(url) {
		return ""
	}
	if s.prefersToken && s.client.token != "" {
		return s.client.token
	}

	// Prefer sending the password to logging in, because a login is a write and needs a majority.
	// There are two exceptions: the console that a member serves uses only tokens, and basic
	// authentication cannot carry a user name with a colon.
	hasUserWithoutToken := s.access.user != "" && s.access.token == ""
	isMemberConsole := s.access.browser != nil
	if hasUserWithoutToken && !isMemberConsole && !strings.Contains(s.access.user, ":") {
		return "Basic " + base64.StdEncoding.EncodeToString([]byte(s.access.user+":"+s.access.password))
	}
	return s.logIn() // the existing token, that of a new login, or "" without a user
}

// askMemberList adds the member list and the cluster ID to the answer. It asks over gRPC, for a
// member whose status page is not available, and ignores a failure.
//
// If the member refuses the request, askMemberList repeats it with the user's token, provided that
// credentials may be sent to this address. It returns that token for further requests, or "" if it
// has not repeated the request.
func (s *survey) askMemberList(ctx context.Context, conn *grpc.ClientConn, a *diagnosis.Answer) (token string) {
	cluster := pb.NewClusterClient(conn)
	list, err := cluster.MemberList(ctx, &pb.MemberListRequest{})

	// The user logs in only if the member has refused the request. After other errors, a login
	// would not help.
	if isRefusal(err) && s.mayGetCredentials(a.Address) {
		token = s.logIn()
	}
	if token != "" {
		list, _ = cluster.MemberList(attachToken(ctx, token), &pb.MemberListRequest{}) // nil after an error
	}
	if list != nil {
		a.List, a.Cluster = list.GetMembers(), types.ID(list.GetHeader().GetClusterId()).String()
	}
	return token
}

// attachToken returns a context whose gRPC calls carry a token. It returns ctx if token is empty.
func attachToken(ctx context.Context, token string) context.Context {
	if token == "" {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)
}

// askTop adds the busiest clients of a member to its answer. A failure is ignored, because only
// administrators may see them.
func (s *survey) askTop(ctx context.Context, token string, a *diagnosis.Answer) {
	top := &telemetry.TopPage{}
	withToken := &memberClient{client: s.client.client, token: token}
	if withToken.getJSON(ctx, a.Address+"/debug/top", top) == nil {
		a.Top = top
	}
}

// isRefusal reports whether a member has refused a request because of its user.
func isRefusal(err error) bool {
	refusals := []error{
		rpctypes.ErrUserEmpty, rpctypes.ErrPermissionDenied, rpctypes.ErrInvalidAuthToken, rpctypes.ErrAuthOldRevision,
	}
	return err != nil && slices.ContainsFunc(refusals, func(r error) bool { return errors.Is(rpctypes.Error(err), r) })
}

const (
	// probeKey is the key that is read to see whether a member serves, as in "endpoint health".
	probeKey = "health"
	// readRetryDelay is the pause before tryRead repeats a read.
	readRetryDelay = 100 * time.Millisecond
)

// tryRead makes a linearizable read, and repeats it if the leader changes. Members check
// permissions after they have caught up with the leader, so a refusal for lack of them counts as a
// success.
func tryRead(ctx context.Context, conn *grpc.ClientConn) error {
	for {
		_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte(probeKey), CountOnly: true})
		if err == nil || isRefusal(err) {
			return nil
		}
		if !errors.Is(rpctypes.Error(err), rpctypes.ErrLeaderChanged) || !deadline.Sleep(ctx, readRetryDelay) {
			return err
		}
	}
}

// explainReadError returns the reason for which tryRead has failed.
func explainReadError(err error) string {
	if status.Code(err) == codes.DeadlineExceeded {
		return noResponse
	}
	return status.Convert(err).Message()
}

// readMetrics adds the metrics of a member to its answer, and the time at which its certificate
// expires. It records that time also if the certificate is invalid. If the page cannot be parsed,
// readMetrics returns an error, and a.Metrics may have the metrics that were parsed until then.
func (s *survey) readMetrics(ctx context.Context, url string, a *diagnosis.Answer) (err error) {
	// expfmt panics on some damaged pages. The console of a member runs this code too, so an
	// uncaught panic could crash that member.
	defer rpc.CatchPanic(&err)

	resp, err := s.anonymous.send(ctx, http.MethodGet, url+"/metrics", nil)
	var invalid x509.CertificateInvalidError
	if errors.As(err, &invalid) {
		a.CertificateEnd = invalid.Cert.NotAfter
	}
	if err != nil {
		return err
	}
	defer func() { _ = resp.Body.Close() }() // it was read

	if resp.TLS != nil {
		a.CertificateEnd = resp.TLS.PeerCertificates[0].NotAfter
	}
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s has no metrics: it may be a peer URL", url)
	}

	parser := expfmt.NewTextParser(model.UTF8Validation)
	a.Metrics, err = parser.TextToMetricFamilies(resp.Body)
	return err
}

// readStatus is the fallback for a member whose metrics cannot be fetched. It calls Status over
// gRPC, and fills the answer with the IDs of the member and its cluster, and with the few metrics
// that follow from the response.
func readStatus(ctx context.Context, conn *grpc.ClientConn, a *diagnosis.Answer) error {
	st, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
	if err != nil {
		return err
	}

	asGauge := func(is bool) float64 {
		if is {
			return 1
		}
		return 0
	}
	a.ID, a.Cluster = types.ID(st.GetHeader().GetMemberId()).String(), types.ID(st.GetHeader().GetClusterId()).String()
	a.Metrics = diagnosis.NewMetrics(map[string]float64{
		"etcd_server_has_leader":                asGauge(st.GetLeader() != 0),
		"etcd_server_is_leader":                 asGauge(st.GetLeader() == st.GetHeader().GetMemberId()),
		"etcd_server_is_learner":                asGauge(st.GetIsLearner()),
		"etcd_server_proposals_committed_total": float64(st.GetRaftIndex()),
		"etcd_server_proposals_applied_total":   float64(st.GetRaftAppliedIndex()),
	})
	return nil
}

const noResponse = "no response in time"

// explainSilence describes why an HTTP request to a member has failed, in a short text for the
// operator. It drops the URL that net/http adds to its errors. For common TLS mistakes, the text
// also says how to correct the command line.
func explainSilence(err error) string {
	var request *neturl.Error
	var call *os.SyscallError
	var authority x509.UnknownAuthorityError
	switch {
	case !errors.As(err, &request):
		return err.Error()
	case request.Timeout():
		return noResponse
	case errors.Is(err, io.EOF) && strings.HasPrefix(request.URL, "http:"): // a port with TLS closes the connection
		return "it may need TLS: write https:// and give --cacert"
	case errors.Is(err, http.ErrSchemeMismatch):
		return "it has no TLS: write http://"
	case errors.As(err, &authority):
		return "its certificate is signed by an unknown authority: give --cacert"
	case strings.HasSuffix(err.Error(), "tls: certificate required"):
		// crypto/tls does not export the type of a received alert
		return "it requires a client certificate: give --cert and --key"
	case strings.Contains(err.Error(), "malformed HTTP"): // the error quotes the bytes of HTTP/2
		return "it serves no HTTP pages"
	case errors.As(err, &call):
		return call.Err.Error()
	}
	return request.Err.Error()
}
