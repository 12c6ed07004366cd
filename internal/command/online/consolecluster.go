package online

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/api/httpapi"
	"github.com/dolmen-io/dolmen/internal/backup/history"
	"github.com/dolmen-io/dolmen/internal/console"
	"github.com/dolmen-io/dolmen/internal/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// consoleCluster is the connection of a user of the console.
type consoleCluster struct {
	*connection
	tlsFlags     string
	archive      *past.Archive // nil without --backup
	archiveFlags string        // name the archive in a command; quoted for a shell

	mu       sync.Mutex // guards userClient and loggedIn
	loggedIn time.Time  // the time of the last successful login in openMembers

	untrusted untrustedMembers
}

// tokenLifetime is how long the console uses a token for the HTTP pages of members. A login costs a
// member about as much as a page may take, and a token expires after five minutes by default.
const tokenLifetime = time.Minute

// API implements console.Cluster.
func (c *consoleCluster) API() *clientv3.Client { return c.Client.Client }

// openMembers returns a client for the HTTP pages of members, with the rights of the user. It logs
// in at the first call, and again after tokenLifetime. c.userClient keeps the client of the last
// login.
//
// If the login fails, as it does without a majority, openMembers returns the error together with a
// client that can still ask for status pages. The client is nil if the endpoints or the
// certificates are unusable.
func (c *consoleCluster) openMembers() (*memberClient, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.loggedIn) > tokenLifetime {
		m, err := newMemberClient(c.userAccess(), nil, nil)
		if err != nil {
			// The console that a member serves can identify the user only by a token, so it reuses
			// that of its last login. "dolmen console" needs no token: it sends the password with
			// its request for a status page, and members verify that even without a majority.
			isMemberConsole, hasLastToken := c.access.browser != nil, c.userClient != nil
			if m != nil && isMemberConsole && hasLastToken {
				m.token = c.userClient.token
			}
			return m, err
		}
		c.userClient, c.loggedIn = m, time.Now()
	}

	// Each caller gets its own copy, because requestJSON reorders the URLs without a lock.
	own := *c.userClient
	own.urls = slices.Clone(own.urls)
	return &own, nil
}

// userAccess returns the access of the user, with the short timeout that "status" has for a login.
func (c *consoleCluster) userAccess() *access {
	a := *c.access
	a.timeout = statusLoginTimeout
	if c.Password != "" || a.browser != nil { // otherwise the name is from the flags' certificate or token
		a.user, a.password = c.Username, c.Password
	}
	return &a
}

// FindTimes implements console.Cluster. It rounds the times up, so that the state at a displayed
// time includes its revision.
func (c *consoleCluster) FindTimes(ctx context.Context, revisions []int64) map[int64]time.Time {
	times := pastMembers(c.members).FindTimes(ctx, revisions)
	for revision, written := range times {
		if !written.IsZero() {
			times[revision] = past.NextSecond(written)
		}
	}
	return times
}

// FindOrigins implements console.Cluster. It returns the time and the user of each revision's
// write. Time and User are zero if no member reports them. If a member refuses to name writers
// because the user is no administrator, IsWithheld is set for all revisions. The map is nil if
// revisions is empty or the request for times fails.
func (c *consoleCluster) FindOrigins(ctx context.Context, revisions []int64) map[int64]console.Origin {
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
func (c *consoleCluster) findWriters(
	ctx context.Context, revisions []int64,
) (found map[int64]*history.Writer, isWithheld bool) {
	m, err := c.openMembers()
	if err != nil {
		return nil, false
	}
	writers := past.NewWriters(pastMembers(m))
	found = writers.Find(ctx, revisions)
	return found, errors.Is(writers.Err(), errNoAdministrator)
}

// ReadStatus implements console.Cluster. Like the command, it goes on without a login if the
// cluster has no majority.
func (c *consoleCluster) ReadStatus(ctx context.Context, withSamples bool) (*console.Status, error) {
	members, err := c.openMembers()
	if members == nil {
		return nil, err
	}
	s := &statusCall{
		access:       c.userAccess(),
		client:       members,
		timeout:      surveyTimeout,
		flags:        c.flags(),
		prefersToken: true,
		skipped:      c.untrusted.list(time.Now()),
	}
	status := s.surveyForConsole(ctx, withSamples)
	c.untrusted.remember(status.Cluster)
	return status, nil
}

// ReadTop implements console.Cluster.
func (c *consoleCluster) ReadTop(ctx context.Context) (*telemetry.TopPage, error) {
	m, err := c.openMembers()
	if err != nil {
		return nil, err
	}
	page, err := m.fetchTop(ctx)
	return page, classifyRefusal(err)
}

// ReadBackup implements console.Cluster. It asks a member for the status of the continuous backup.
func (c *consoleCluster) ReadBackup(ctx context.Context) (*console.Backup, error) {
	m, err := c.openMembers()
	if err != nil {
		return nil, err
	}
	found := &console.Backup{}
	if err := m.requestJSON(ctx, http.MethodGet, httpapi.BackupStatusPath, nil, &found.Status); err != nil {
		return nil, classifyRefusal(err)
	}

	// The page shows the commands that list the archive and fetch a state from it.
	found.List = "dolmen backup list " + c.Quote(found.Target)
	found.Fetch = "dolmen backup fetch " + c.Quote(found.Target) + " -o state.db"
	if found.Line != "" { // name this cluster's timeline, because the archive may have other clusters
		found.Fetch += " --line=" + c.Quote(found.Line)
	}
	return found, nil
}

// classifyRefusal returns the error of the console for a page that a member does not have, or does
// not show to this user. It passes other errors on.
func classifyRefusal(err error) error {
	switch {
	case errors.Is(err, errNoAdministrator):
		return console.ErrNotAdministrator
	case errors.Is(err, errNoPage):
		return console.ErrNotDolmen
	}
	return err
}

// IdentifyObject implements console.Cluster.
func (c *consoleCluster) IdentifyObject(value []byte) (kind, label string) {
	if o := kubernetes.Identify(value); o != nil {
		return o.Kind, o.String()
	}
	return "", ""
}

// DecodeObject implements console.Cluster.
func (c *consoleCluster) DecodeObject(value []byte) ([]byte, error) { return kubernetes.Decode(value) }

// flags returns the flags for certificates and the user, quoted for a shell.
func (c *consoleCluster) flags() string {
	if c.Password == "" { // a certificate may name the user
		return c.tlsFlags
	}
	return c.tlsFlags + repeatUserFlag(c.Username)
}

// maxArgument is the size in bytes from which on Linux refuses an argument of a program
// (MAX_ARG_STRLEN).
const maxArgument = 128 << 10

// Command implements console.Cluster. It returns the command line that runs "dolmen" with words and
// arguments against this cluster, or "" if no command line can carry these arguments.
func (c *consoleCluster) Command(words string, arguments ...string) string {
	a := *c.access
	if strings.HasPrefix(words, "ctl ") { // it speaks only gRPC
		a.endpoints = a.grpcEndpoints()
	}
	text := a.commandLine(words, c.flags())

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
func (c *consoleCluster) Quote(word string) string { return telemetry.ShellLine(word) }
