package remote

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptrace"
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
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/panics"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// StatusTimeout bounds the requests to one member, so that "dolmen status" ends within three
	// seconds even if members hang.
	StatusTimeout = 2500 * time.Millisecond
	// QuickTimeout takes its place in the console, and in the search for the cause of a failure.
	QuickTimeout = 1700 * time.Millisecond
	// LoginTimeout bounds each of a survey's two attempts to log in.
	LoginTimeout = 900 * time.Millisecond
)

// SurveyOptions say how a survey asks the members.
type SurveyOptions struct {
	Timeout time.Duration // of the requests to one member
	// PrefersToken makes all requests carry the token that the client has already. The audit log
	// then names the user of a console in each line.
	PrefersToken bool
	// WithSamples also requests the samples for the console's charts.
	WithSamples bool
	// ComparesRevisions looks for members whose data differs. It costs further reads.
	ComparesRevisions bool
	// SkipsReplicas leaves out the read replicas that are no endpoints, so that a silent one delays
	// no decision about voters. They are still listed. Such a survey is unfit for a report.
	SkipsReplicas bool
	// Skipped has the URLs that are not asked, each with the error that it would get.
	Skipped map[string]string
	// Known has client URLs from an earlier survey. They are asked too, so that the members are
	// found while no endpoint answers.
	Known []string
}

// Survey is a cluster as its members have described it.
type Survey struct {
	*diagnosis.Cluster
	// LoginErr says why the survey could not use the user.
	LoginErr error

	access  *Access
	timeout time.Duration // of the requests to one member
}

// CheckPassword returns an error if the survey has found that the password is wrong.
func (s *Survey) CheckPassword() error {
	if status.Code(s.LoginErr) == codes.InvalidArgument {
		return s.LoginErr
	}
	return nil
}

// Report describes what is wrong with the cluster. flags are the TLS and user flags for suggested
// commands, quoted for a shell.
func (s *Survey) Report(flags string) *diagnosis.Report {
	caller := diagnosis.Caller{
		Endpoints: s.access.Endpoints, Flags: flags, StatusCommand: s.access.CommandLine("status", flags),
		User: s.access.User, LoginFailed: s.LoginErr != nil,
	}
	return caller.Report(s.Cluster)
}

// surveyor runs one survey. It writes nothing, unless a member needs a login.
type surveyor struct {
	SurveyOptions
	client    *Client
	anonymous *Client // for the pages that need no user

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

// Survey asks each member about its state, and returns the cluster as the answers describe it. It
// asks all endpoints at once, and the other members as soon as an answer has listed them. Each
// member has the whole timeout, so that a slow endpoint does not make the others look dead.
func (c *Client) Survey(ctx context.Context, o SurveyOptions) *Survey {
	s := &surveyor{SurveyOptions: o, client: c, anonymous: &Client{HTTP: markForStatus(c.HTTP)}}
	defer s.anonymous.Close()
	s.mu.asked = map[string]bool{}
	s.logIn = sync.OnceValue(s.fetchToken)
	began := time.Now()
	s.start(ctx, c.URLs)
	s.start(ctx, o.Known)
	s.requests.Wait()

	ctx, cancel := context.WithTimeout(ctx, max(o.Timeout-time.Since(began), 0)+compareTime)
	defer cancel()

	// All requests have ended, so s.mu needs no lock.
	s.anonymous.alignIndexes(ctx, s.mu.answers)
	found := &Survey{
		Cluster: diagnosis.NewCluster(s.mu.answers, time.Now()), LoginErr: s.mu.loginErr,
		access: c.Access, timeout: o.Timeout,
	}
	if o.ComparesRevisions {
		s.compareRevisions(ctx, found.Comparable())
	}

	// A member that lags may refuse a password that was changed recently. So a refusal counts only
	// if no up-to-date member has accepted the password. A member is up to date if it has served
	// the linearizable read. It has accepted the password if its status page lists the members.
	isRefused := func(a diagnosis.Answer) bool { return a.Page != nil && a.Page.WrongPassword }
	isAccepted := func(a diagnosis.Answer) bool { return a.Page != nil && a.Page.Members != nil && a.Serves }
	if slices.ContainsFunc(s.mu.answers, isRefused) && !slices.ContainsFunc(s.mu.answers, isAccepted) {
		found.LoginErr = fmt.Errorf("log in as %s: %w", c.Access.User, rpctypes.ErrGRPCAuthFailed)
	}
	return found
}

// markForStatus returns a copy of a client whose connections have protocol.StatusMark. It returns
// the client of a member's console unchanged, which has no network connections.
func markForStatus(client *http.Client) *http.Client {
	guard, _ := client.Transport.(guardedTransport)
	original, ok := guard.next.(*http.Transport)
	if !ok {
		return client
	}
	transport := original.Clone()
	transport.TLSClientConfig = cmp.Or(transport.TLSClientConfig, &tls.Config{})
	transport.TLSClientConfig.NextProtos = []string{"http/1.1", protocol.StatusMark}
	guard.next = statusTransport{transport}
	return &http.Client{Transport: guard, Timeout: client.Timeout}
}

// statusTransport sends protocol.StatusMark as the user agent.
type statusTransport struct{ *http.Transport }

// RoundTrip implements http.RoundTripper.
func (t statusTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	r = r.Clone(r.Context())
	r.Header.Set("User-Agent", protocol.StatusMark)
	return t.Transport.RoundTrip(r)
}

// start begins to ask the members at those URLs that were not asked yet.
func (s *surveyor) start(ctx context.Context, urls []string) {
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
func (s *surveyor) fetchToken() string {
	if s.client.Token != "" || s.client.Access.User == "" || s.client.Access.Browser != nil {
		return s.client.Token
	}
	client, err := LogIn(s.client.Access)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mu.loginErr = err; err != nil {
		return ""
	}
	return client.Token
}

// ask asks the member at a URL about itself and its cluster, and tries a linearizable read there.
// It also starts to ask the members that the answer lists. surveyCtx is the context of the
// whole survey.
func (s *surveyor) ask(surveyCtx context.Context, url string) (a diagnosis.Answer) {
	ctx, cancel := context.WithTimeout(surveyCtx, s.Timeout)
	defer cancel()
	a.Address, a.IsEndpoint = url, slices.Contains(s.client.URLs, url)
	if a.Error = s.Skipped[url]; a.Error != "" {
		return a
	}

	client, err := s.connect(url)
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
	s.requests.Go(func() { readResult <- tryRead(readCtx, conn, s.bypassRate(url, probeKeys)) })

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
		if !s.SkipsReplicas || membership.RoleOf(m.GetID(), m.GetIsLearner()) != membership.Replica {
			s.start(surveyCtx, m.GetClientURLs())
		}
	}

	switch {
	case a.Site().AwaitsFirstCopy(): // only its pages answer
		return a
	case a.Site().IsReadOnly(), !servesHTTP:
		// Healthy members of a read-only site can refuse keys. Without a page, the role is unknown.
		listCtx, cancel := context.WithTimeout(surveyCtx, s.Timeout)
		defer cancel()
		err = tryRead(listCtx, conn, s.bypassRate(url, probeMembers))
	default:
		err = awaitRead(ctx, readResult)
	}
	a.Serves = err == nil
	// A URL that serves only HTTP pages cannot answer a read, which is no problem of the member.
	servesOnlyHTTP := err != nil && servesHTTP && lacksGRPC(err)
	if err != nil && !servesOnlyHTTP {
		a.ReadError = explainReadError(err)
	}
	return a
}

// connect returns a client of the member at a URL, without a login: tryRead needs no token, and a
// member that lags would have to apply the login before it could answer. A console
// (s.PrefersToken) already has a token, and sends it so that the audit log names its user. It stays
// anonymous where the token would make the calls fail.
func (s *surveyor) connect(url string) (*clientv3.Client, error) {
	thisMember := s.client.Access.WithoutUser()
	thisMember.Endpoints, thisMember.AwaitsRate = []string{url}, false // see bypassRate
	if s.PrefersToken && thisMember.mayGetCredentials(url) {
		thisMember.Token = s.client.Token
	}
	return thisMember.Connect()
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
func (s *surveyor) askMetrics(ctx context.Context, conn *grpc.ClientConn, a *diagnosis.Answer) (servesHTTP bool) {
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
	failure := s.anonymous.readMetrics(traced, a.Address, a)
	if failure == nil {
		return true
	}

	// A member that repairs its engine at a start serves only this page.
	repair := &protocol.RepairPage{}
	url := a.Address + protocol.RepairPath
	if connected.Load() && s.anonymous.GetJSON(ctx, url, repair) == nil && repair.State != "" {
		a.Repair, a.Error = repair, diagnosis.Repairs
		return false
	}

	// The member may still answer over gRPC. A refusal of the user counts as an answer.
	reason := explainSilence(failure)
	token := s.askMemberList(ctx, conn, a)
	if err := readStatus(attachToken(ctx, token), conn, a); err == nil || rpcerr.IsAboutUser(err) {
		a.Unread = reason // the member answers, but this URL serves gRPC without HTTP pages
		return false
	}
	a.Error = reason
	a.Hangs = reason == diagnosis.NoResponse && connected.Load()
	return false
}

// askPages adds the version and the status page of a member to its answer. If the member lacks one
// of these pages, askPages adds its list of members instead. Any other failure is
// recorded in a.Unread.
func (s *surveyor) askPages(ctx context.Context, conn *grpc.ClientConn, a *diagnosis.Answer) {
	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()

	version, err := s.anonymous.fetchVersion(ctx, a.Address)
	a.Build = version.Dolmen // empty after an error
	if err == nil {
		err = s.readStatusPage(ctx, a)
	}

	switch {
	case errors.Is(err, ErrNoPage):
		// The member runs etcd, so its list of members must come over gRPC.
		token := s.askMemberList(ctx, conn, a)
		if a.Metrics.LacksAlarms() {
			// Unlike the list of alarms, the status adds no log entry. A failure shows no alarm.
			answer, _ := pb.NewMaintenanceClient(conn).Status(attachToken(ctx, token), &pb.StatusRequest{})
			a.Metrics.AddAlarms(answer.GetErrors())
		}
	case err != nil:
		a.Unread = explainSilence(err)
	}
}

// readStatusPage adds the status page of a member, and the members that it lists, to the answer.
// The error is ErrNoPage if the member has no such page.
func (s *surveyor) readStatusPage(ctx context.Context, a *diagnosis.Answer) error {
	client := *s.anonymous
	client.Token = s.chooseAuthorization(a.Address)

	url := a.Address + protocol.StatusPath
	if s.WithSamples {
		url += "?" + protocol.SamplesParameter
	}
	page := &protocol.StatusPage{}
	if err := client.GetJSON(ctx, url, page); err != nil {
		return err
	}

	// A member that does not accept the token sends the page for strangers, which lists no members.
	if client.Token != "" && page.Members == nil {
		renewed := &protocol.StatusPage{}
		if client.Token = s.client.renewToken(); client.Token != "" && client.GetJSON(ctx, url, renewed) == nil {
			page = renewed
		}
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
func (s *surveyor) chooseAuthorization(url string) string {
	if !s.client.Access.mayGetCredentials(url) { // a login would be in vain
		return ""
	}
	if s.PrefersToken && s.client.Token != "" {
		return s.client.Token
	}

	// Prefer sending the password to logging in, because a login is a write and needs a majority.
	// There are two exceptions: the console that a member serves uses only tokens, and basic
	// authentication cannot carry a user name with a colon.
	hasUserWithoutToken := s.client.Access.User != "" && s.client.Access.Token == ""
	isMemberConsole := s.client.Access.Browser != nil
	if hasUserWithoutToken && !isMemberConsole && !strings.Contains(s.client.Access.User, ":") {
		return "Basic " + base64.StdEncoding.EncodeToString([]byte(s.client.Access.User+":"+s.client.Access.Password))
	}
	return s.logIn() // the existing token, that of a new login, or "" without a user
}

// askMemberList adds the member list and the cluster ID to the answer. It asks over gRPC, for a
// member whose status page is not available, and ignores a failure.
//
// If the member refuses the request, askMemberList repeats it with the user's token, provided that
// credentials may be sent to this address. It returns that token for further requests, or "" if it
// has not repeated the request.
func (s *surveyor) askMemberList(ctx context.Context, conn *grpc.ClientConn, a *diagnosis.Answer) (token string) {
	cluster := pb.NewClusterClient(conn)
	list, err := cluster.MemberList(ctx, &pb.MemberListRequest{})

	// The user logs in only if the member has refused the request. After other errors, a login
	// would not help.
	if rpcerr.IsAboutUser(err) && s.client.Access.mayGetCredentials(a.Address) {
		token = s.logIn()
	}
	if token != "" {
		list, _ = cluster.MemberList(attachToken(ctx, token), &pb.MemberListRequest{}) // nil after an error
	}
	if list != nil {
		a.Term = list.GetHeader().GetRaftTerm()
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

// readMetrics adds the metrics of a member to its answer, and the time at which its certificate
// expires. It records that time also if the certificate is invalid. A page that is cut off or
// cannot be parsed adds no metrics.
func (c *Client) readMetrics(ctx context.Context, url string, a *diagnosis.Answer) (err error) {
	// expfmt panics on some damaged pages. The console of a member runs this code too, so an
	// uncaught panic could crash that member.
	defer panics.Catch(&err)

	resp, err := c.send(ctx, http.MethodGet, url+"/metrics", nil)
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok {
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
	metrics, err := parser.TextToMetricFamilies(resp.Body)
	if err == nil {
		a.Metrics = metrics
	}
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
	a.Term = st.GetRaftTerm()
	isReplica := membership.RoleOf(st.GetHeader().GetMemberId(), st.GetIsLearner()) == membership.Replica
	a.Metrics = diagnosis.NewMetrics(map[string]float64{
		"etcd_debugging_mvcc_current_revision":  float64(st.GetHeader().GetRevision()),
		"etcd_server_has_leader":                asGauge(st.GetLeader() != 0),
		"etcd_server_is_leader":                 asGauge(st.GetLeader() == st.GetHeader().GetMemberId()),
		"etcd_server_is_learner":                asGauge(st.GetIsLearner()),
		protocol.ReplicaMetric:                  asGauge(isReplica),
		"etcd_server_proposals_committed_total": float64(st.GetRaftIndex()),
		"etcd_server_proposals_applied_total":   float64(st.GetRaftAppliedIndex()),
	})
	return nil
}
