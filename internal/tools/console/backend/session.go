// Package backend connects the pages of the console to a cluster. It implements console.Cluster for
// "dolmen console", and for the console that a member serves.
package backend

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/telemetry"
	"github.com/dolmen-io/dolmen/internal/tools/console"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
)

// session is the connection of a user of the console.
type session struct {
	*past.Connection
	tlsFlags     string
	archive      *past.Archive // nil without --backup
	archiveFlags string        // name the archive in a command; quoted for a shell

	mu         sync.Mutex     // guards userClient and loggedIn
	userClient *remote.Client // has the token of the user; nil until the first login
	loggedIn   time.Time      // the time of the last successful login in openMembers

	// route replaces Access and Members of the connection, which have only the operator's
	// endpoints.
	route atomic.Pointer[route]

	known     *knownMembers
	untrusted untrustedMembers
	role      knownRole
}

// route has the members that a session asks.
type route struct {
	access  *remote.Access
	members past.Members // without a login
}

// newSession returns a session that asks the endpoints of its connection.
func newSession(client *past.Connection, known *knownMembers) *session {
	c := &session{Connection: client, known: known}
	c.route.Store(&route{client.Access, client.Members})
	return c
}

// tokenLifetime is how long the console uses a token for the HTTP pages of members. A login costs a
// member about as much as a page may take, and a token expires after five minutes by default.
const tokenLifetime = time.Minute

// API implements console.Cluster.
func (c *session) API() *clientv3.Client { return c.Client.Client }

// explainLogin returns the error of the console for a client that has failed to connect or to log
// in.
func explainLogin(err error) error {
	if errors.Is(err, rpctypes.ErrAuthFailed) {
		return rpctypes.ErrAuthFailed
	}
	// A member may notice the deadline before the client does.
	if errors.Is(err, context.DeadlineExceeded) || status.Code(err) == codes.DeadlineExceeded {
		return console.ErrLoginTimeout
	}
	return errors.New(rpcerr.Text(err))
}

// explainEndpoints returns the error of the console for endpoints at which no member answers. It
// passes other errors on.
func explainEndpoints(err error) error {
	var dead *remote.UnreachableError
	if errors.As(err, &dead) {
		return &console.EndpointError{Endpoints: dead.Endpoints}
	}
	return err
}

// CheckConnection implements console.Cluster. If no endpoint answers, the session also uses the
// other known members from then on.
func (c *session) CheckConnection(ctx context.Context) error {
	if c.Access.Browser != nil { // the connection is in memory
		return nil
	}
	used := c.route.Load().access
	err := used.CheckConnection(ctx, c.ActiveConnection())
	wider := c.Access.WithFallbacks(c.known.listFallbacks())
	if err == nil || slices.Equal(wider.Endpoints, used.Endpoints) {
		return explainEndpoints(err)
	}

	members, err := remote.NewClient(wider.WithoutUser())
	if err != nil {
		return err
	}
	c.route.Store(&route{wider, past.MembersOf(members)})
	c.SetEndpoints(wider.GRPCEndpoints()...)
	c.mu.Lock()
	c.loggedIn = time.Time{} // the client of that login has the old URLs
	c.mu.Unlock()
	return explainEndpoints(wider.CheckConnection(ctx, c.ActiveConnection()))
}

// openMembers returns a client for the HTTP pages of members, with the rights of the user. It logs
// in at the first call, and again after tokenLifetime. c.userClient keeps the client of the last
// login.
//
// If the login fails, as it does without a majority, openMembers returns the error together with a
// client that can still ask for status pages. The client is nil if the endpoints or the
// certificates are unusable.
func (c *session) openMembers() (*remote.Client, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.loggedIn) > tokenLifetime {
		m, err := remote.LogIn(c.userAccess())
		if err != nil {
			// The console that a member serves can identify the user only by a token, so it reuses
			// that of its last login. "dolmen console" needs no token: it sends the password with
			// its request for a status page, and members verify that even without a majority.
			isMemberConsole, hasLastToken := c.Access.Browser != nil, c.userClient != nil
			if m != nil && isMemberConsole && hasLastToken {
				m.Token = c.userClient.Token
			}
			return m, err
		}
		c.userClient, c.loggedIn = m, time.Now()
	}

	// Each caller gets its own copy, because RequestJSON reorders the URLs without a lock.
	own := *c.userClient
	own.URLs = slices.Clone(own.URLs)
	return &own, nil
}

// askMembers calls ask with the result of openMembers, unless the password no longer works. ask
// reports whether members have withheld their answer. The token may then have been revoked, so
// askMembers tries once more after a new login.
func (c *session) askMembers(ask func(m *remote.Client, loginErr error) (isWithheld bool)) error {
	begun := time.Now()
	for {
		m, err := c.openMembers()
		if m == nil {
			return err
		}
		if err != nil && errors.Is(rpcerr.Mentioned(err.Error()), rpctypes.ErrAuthFailed) { // also over HTTP
			return rpctypes.ErrAuthFailed
		}
		if !ask(m, err) || err != nil || !c.dropLoginBefore(begun) {
			return nil
		}
	}
}

// dropLoginBefore makes openMembers log in again, if the user has a password and the last login is
// older than t. It reports whether it has done so.
func (c *session) dropLoginBefore(t time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.Password == "" || !c.loggedIn.Before(t) {
		return false
	}
	c.loggedIn = time.Time{}
	return true
}

// fetchAsAdmin returns the result of fetch, which reads a page that is only for administrators.
func fetchAsAdmin[T any](c *session, fetch func(*remote.Client) (T, error)) (page T, err error) {
	refusal := c.askMembers(func(m *remote.Client, loginErr error) bool {
		if err = loginErr; err == nil {
			page, err = fetch(m)
		}
		return errors.Is(err, remote.ErrNoAdministrator)
	})
	return page, classifyRefusal(cmp.Or(refusal, err))
}

// userAccess returns the access of the user, with the short timeout that "status" has for a login.
func (c *session) userAccess() *remote.Access {
	a := *c.route.Load().access
	a.Timeout = remote.LoginTimeout
	if c.Password != "" || a.Browser != nil { // otherwise the name is from the flags' certificate or token
		a.User, a.Password = c.Username, c.Password
	}
	return &a
}

// FindTimes implements console.Cluster.
func (c *session) FindTimes(ctx context.Context, revisions []int64) map[int64]time.Time {
	return c.route.Load().members.FindTimes(ctx, revisions)
}

// FindOrigins implements console.Cluster. It returns the time and the user of each revision's
// write. Time and User are zero if no member reports them. If a member refuses to name writers
// because the user is no administrator, IsWithheld is set for all revisions. The map is nil if
// revisions is empty or the request for times fails.
func (c *session) FindOrigins(ctx context.Context, revisions []int64) map[int64]console.Origin {
	times := c.FindTimes(ctx, revisions)
	if times == nil {
		// Skip the writers too. Members of etcd, for example, know neither times nor writers.
		return nil
	}

	writers, isWithheld := c.findWriters(ctx, revisions)

	found := map[int64]console.Origin{}
	for _, revision := range revisions {
		o := console.Origin{Time: times[revision], IsWithheld: isWithheld}
		if w := writers[revision]; w != nil {
			o.User, o.LeaseEnded = w.User, w.LeaseEnded
		}
		found[revision] = o
	}
	return found
}

// findWriters asks the members which users have written the revisions. isWithheld is true if a
// member has refused because the user is no administrator. If the login fails, found is nil.
func (c *session) findWriters(
	ctx context.Context, revisions []int64,
) (found map[int64]*protocol.Writer, isWithheld bool) {
	m, err := c.openMembers()
	if err != nil {
		return nil, false
	}
	writers := past.NewWriters(past.MembersOf(m))
	found = writers.Find(ctx, revisions)
	return found, errors.Is(writers.Err(), remote.ErrNoAdministrator)
}

// ReadStatus implements console.Cluster. Like the command, it goes on without a login if the
// cluster has no majority.
func (c *session) ReadStatus(ctx context.Context, withSamples bool) (status *console.Status, err error) {
	err = c.askMembers(func(members *remote.Client, _ error) bool {
		status = readStatus(ctx, members, c.known, c.flags(), remote.SurveyOptions{
			PrefersToken: true, WithSamples: withSamples, Skipped: c.untrusted.list(time.Now()),
		})
		c.untrusted.remember(status.Cluster)
		return status.Cluster.NeedsUser() && !status.IsTenant
	})
	if err != nil {
		return nil, err
	}
	return status, nil
}

// ReadTop implements console.Cluster.
func (c *session) ReadTop(ctx context.Context) (*telemetry.TopPage, error) {
	return fetchAsAdmin(c, func(m *remote.Client) (*telemetry.TopPage, error) { return m.FetchTop(ctx) })
}

// ReadBackup implements console.Cluster. It asks a member for the status of the continuous backup.
func (c *session) ReadBackup(ctx context.Context) (*console.Backup, error) {
	found, err := fetchAsAdmin(c, func(m *remote.Client) (*console.Backup, error) {
		status, err := m.FetchBackupStatus(ctx)
		return &console.Backup{BackupStatus: status}, err
	})
	if err != nil {
		return nil, err
	}

	// The page shows the commands that list the archive and fetch a state from it.
	found.List = "dolmen backup list " + c.Quote(found.Target)
	found.Fetch = "dolmen backup fetch " + c.Quote(found.Target) + " -o state.db"
	if found.Timeline != "" { // name this cluster's timeline, because the archive may have other clusters
		found.Fetch += " --line=" + c.Quote(found.Timeline)
	}
	return found, nil
}

// classifyRefusal returns the error of the console for a page that a member does not have, or does
// not show to this user. It passes other errors on.
func classifyRefusal(err error) error {
	switch {
	case errors.Is(err, remote.ErrNoAdministrator):
		return console.ErrNotAdministrator
	case errors.Is(err, remote.ErrNoPage):
		return console.ErrNotDolmen
	}
	return err
}

// IdentifyObject implements console.Cluster.
func (c *session) IdentifyObject(value []byte) (kind, label string) {
	if o := kubernetes.Identify(value); o != nil {
		return o.Kind, o.String()
	}
	return "", ""
}

// DecodeObject implements console.Cluster.
func (c *session) DecodeObject(value []byte) ([]byte, error) { return kubernetes.Decode(value) }

// flags returns the flags for certificates and the user, quoted for a shell.
func (c *session) flags() string {
	if c.Password == "" { // a certificate may name the user
		return c.tlsFlags
	}
	return c.tlsFlags + diagnosis.UserFlag(c.Username)
}

// maxArgument is the size in bytes from which on Linux refuses an argument of a program
// (MAX_ARG_STRLEN).
const maxArgument = 128 << 10

// Command implements console.Cluster. It returns the command line that runs "dolmen" with words and
// arguments against this cluster, or "" if no command line can carry these arguments.
func (c *session) Command(words string, arguments ...string) string {
	a := *c.route.Load().access
	if strings.HasPrefix(words, "ctl ") { // it speaks only gRPC
		a.Endpoints = a.GRPCEndpoints()
	}
	text := a.CommandLine(words, c.flags())

	// An argument that looks like a flag must follow "--".
	if slices.ContainsFunc(arguments, func(a string) bool { return strings.HasPrefix(a, "-") }) {
		if strings.HasPrefix(words, "ctl watch") { // watch would run the words after -- as a program
			return ""
		}
		text += " --"
	}

	for _, a := range arguments {
		if strings.Contains(a, "\x00") || len(a) >= maxArgument { // the system cannot pass it to a program
			return ""
		}
		text += " " + c.Quote(a)
	}
	return text
}

// Quote implements console.Cluster.
func (c *session) Quote(word string) string { return display.ShellLine(word) }
