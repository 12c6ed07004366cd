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
	isRefused  atomic.Bool    // the last login has failed because the password no longer works

	// route replaces Access and Members of the connection, which have only the operator's
	// endpoints.
	route atomic.Pointer[route]

	known     *knownMembers
	untrusted untrustedMembers
}

// newSession returns a session that asks the endpoints of its connection. After an error, it closes
// the connection.
func newSession(client *past.Connection, known *knownMembers) (*session, error) {
	first, err := newRoute(client.Access)
	if err != nil {
		return nil, errors.Join(err, client.Close())
	}
	c := &session{Connection: client, known: known}
	c.route.Store(first)
	return c, nil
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
	if dead, ok := errors.AsType[*remote.UnreachableError](err); ok {
		return &console.EndpointError{Endpoints: dead.Endpoints}
	}
	return err
}

// openMembers returns a client for the HTTP pages of members, with the rights of the user. It logs
// in at the first call, and again after tokenLifetime. The client logs in once more if a member
// refuses an older token. c.userClient keeps the client of the last login.
//
// If the login fails, as it does without a majority, openMembers returns the error together with a
// client that can still ask for status pages. The client is nil if the endpoints or the
// certificates are unusable.
func (c *session) openMembers() (*remote.Client, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	opened := time.Now()
	if opened.Sub(c.loggedIn) > tokenLifetime {
		m, err := remote.LogIn(c.userAccess())
		// A login over HTTP has only the text of the error.
		c.isRefused.Store(err != nil && errors.Is(rpcerr.Mentioned(err.Error()), rpctypes.ErrAuthFailed))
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
	if c.Password != "" && c.loggedIn.Before(opened) {
		own.RenewToken = sync.OnceValue(func() string { return c.renewToken(opened) })
	}
	return &own, nil
}

// renewToken returns the token of a login that is not older than since, or "" if that fails.
func (c *session) renewToken(since time.Time) string {
	c.mu.Lock()
	if c.loggedIn.Before(since) {
		c.loggedIn = time.Time{}
	}
	c.mu.Unlock()

	m, err := c.openMembers()
	if err != nil {
		return ""
	}
	return m.Token
}

// askMembers calls ask with the result of openMembers. If a login finds that the password no longer
// works, the error is ErrAuthFailed.
func askMembers[T any](c *session, ask func(m *remote.Client, loginErr error) (*T, error)) (page *T, err error) {
	m, err := c.openMembers()
	if m != nil && !c.isRefused.Load() {
		page, err = ask(m, err)
	}

	switch {
	case c.isRefused.Load():
		return nil, rpctypes.ErrAuthFailed
	case errors.Is(err, remote.ErrNoAdministrator):
		return nil, console.ErrNotAdministrator
	case errors.Is(err, remote.ErrNoPage):
		return nil, console.ErrNotDolmen
	}
	return page, err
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
	return c.anonymous().FindTimes(ctx, revisions)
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
func (c *session) ReadStatus(ctx context.Context, withSamples bool) (*console.Status, error) {
	return askMembers(c, func(members *remote.Client, _ error) (*console.Status, error) {
		status := readStatus(ctx, members, c.known, c.flags(), remote.SurveyOptions{
			PrefersToken: true, WithSamples: withSamples, Skipped: c.untrusted.list(time.Now()),
		})
		c.untrusted.remember(status.Cluster)
		return status, nil
	})
}

// ReadTop implements console.Cluster.
func (c *session) ReadTop(ctx context.Context) (*telemetry.TopPage, error) {
	return askMembers(c, func(m *remote.Client, loginErr error) (*telemetry.TopPage, error) {
		if loginErr != nil {
			return nil, loginErr
		}
		return m.FetchTop(ctx)
	})
}

// ReadBackup implements console.Cluster. It asks the member that writes the backup, and has it list
// the archive.
func (c *session) ReadBackup(ctx context.Context) (*console.Backup, error) {
	found, err := askMembers(c, func(m *remote.Client, loginErr error) (*console.Backup, error) {
		if loginErr != nil {
			return nil, loginErr
		}
		if _, err := m.FetchBackupStatus(ctx); err != nil { // it also moves a voter that answers to the front
			return nil, err
		}

		searchCtx, cancel := context.WithTimeout(ctx, silenceTimeout)
		defer cancel()
		members := past.Members{URLs: slices.Concat(m.URLs[:1], c.known.listFallbacks()), GetJSON: m.GetJSON}
		b := &console.Backup{Member: cmp.Or(members.FindBackupWriter(searchCtx), m.URLs[0])}
		return b, m.GetJSON(ctx, b.Member+protocol.BackupStatusPath+"?"+protocol.RangesParameter, &b.BackupStatus)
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
