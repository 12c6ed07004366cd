package console

import (
	"context"
	"errors"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/telemetry"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/undelete"
)

// Cluster is a connection to a cluster with the rights of one user. It has the functions that the
// console shares with the commands of dolmen.
type Cluster interface {
	API() *clientv3.Client
	Close() error
	// Reach leads the further requests to members that respond, and returns an EndpointError if no
	// member can be reached. role is that of the site if it is not primary, and otherwise "".
	Reach(ctx context.Context) (role site.Role, err error)
	// Endpoints returns the members that get the requests. Only Reach changes them.
	Endpoints() []string

	// ListDeletions calls fn for the revisions that have deleted a key, from the compaction up to
	// the revision last. It returns the revision of the compaction, 0 if there was none.
	ListDeletions(
		ctx context.Context, key string, last int64, fn func(revision int64) error,
	) (compacted int64, err error)
	// FindTimes returns the times of revisions, as far as members know them.
	FindTimes(ctx context.Context, revisions []int64) map[int64]time.Time
	// FindOrigins returns the times and users of revisions, as far as members know them and tell
	// them to this user.
	FindOrigins(ctx context.Context, revisions []int64) map[int64]Origin
	// FindState returns the state of keys at a time or a revision, if the user may read them. Its
	// error may be a MissingStateError.
	FindState(ctx context.Context, keys revert.Keys, at when.When) (*State, error)
	// NewUndo is like the method of past.Client, if the user may read the keys.
	NewUndo(ctx context.Context, r past.UndoRequest) (past.Undo, error)
	// PrepareUndelete is undelete.Prepare, if the user may read all keys of Kubernetes.
	PrepareUndelete(ctx context.Context, r undelete.Request) (*undelete.Undo, error)
	// ArchiveFlags returns the flags with which a command reads the console's archive, quoted for a
	// shell. They are empty if it has none.
	ArchiveFlags() string
	// ReadStatus asks all members how they are, and if withSamples is set, for their samples.
	ReadStatus(ctx context.Context, withSamples bool) (*Status, error)
	// ReadTop returns the data of "dolmen top". Its error may be ErrNotDolmen or
	// ErrNotAdministrator.
	ReadTop(ctx context.Context) (*telemetry.TopPage, error)
	// ReadBackup returns the data of "dolmen backup status" and "dolmen backup list". Its error may
	// be ErrNotDolmen or ErrNotAdministrator.
	ReadBackup(ctx context.Context) (*Backup, error)

	// IdentifyObject returns the kind of an object of Kubernetes, and a label with its kind and
	// name. Both are empty for other values.
	IdentifyObject(value []byte) (kind, label string)
	// DecodeObject returns an object of Kubernetes as JSON.
	DecodeObject(value []byte) ([]byte, error)

	// Command returns a command line of dolmen: the command with its flags, then the flags for the
	// cluster, and the arguments, such as a key. It returns "" if no command line can have these
	// arguments.
	Command(command string, arguments ...string) string
	// Quote quotes a word for a shell.
	Quote(word string) string
}

// The errors of a Cluster for pages that it cannot fill.
var (
	ErrNotDolmen        = errors.New("unlike Dolmen members, etcd members cannot tell this")
	ErrNotAdministrator = errors.New("members tell this only to administrators")
)

// pageReaders has the function that reads each page. The template of a page has the same name.
var pageReaders = map[string]func(*reader, context.Context) (page, error){
	"keys": (*reader).readKeys, "search": (*reader).readSearch, "size": (*reader).readSize, "live": (*reader).readLive,
	"key": (*reader).readKey, "versions": (*reader).readVersions, "edit": (*reader).readEdit,
	"cluster": (*reader).readCluster, "load": (*reader).readLoad, "backup": (*reader).readBackup,
	"leases": (*reader).readLeases, "lease": (*reader).readLease, "users": (*reader).readUsers,
	firstPage: (*reader).readOverview, "changed": (*reader).readChanges, "done": (*reader).readDone,
	"new": (*reader).readNew, "delete": (*reader).readDelete,
	"export": (*reader).readExport, "import": (*reader).readImport,
	"undelete": (*reader).readUndelete, "undeleted": (*reader).readUndeleted,
}

// handler answers a request of a session. name is the last part of the request's path.
type handler func(s *Server, w http.ResponseWriter, r *http.Request, current *session, name string)

// assetNames are the files that need no session.
var assetNames = []string{"style.css", "script.js"}

// otherPages has the handlers of GET and HEAD for the names that are no pageReaders.
var otherPages = map[string]handler{
	"": func(_ *Server, w http.ResponseWriter, _ *http.Request, _ *session, _ string) { redirect(w, firstPage) },
	"sign-in": func(s *Server, w http.ResponseWriter, r *http.Request, _ *session, _ string) {
		s.writeSignIn(w, r, http.StatusOK, "keys", "")
	},
	"events": func(s *Server, w http.ResponseWriter, r *http.Request, current *session, _ string) {
		s.serveEvents(w, r, current)
	},
	// A browser that reloads the page of a failed upload sends no file.
	"upload": func(_ *Server, w http.ResponseWriter, r *http.Request, _ *session, _ string) {
		redirect(w, ownAddress(r))
	},
}

// forms has the handlers of POST.
var forms = map[string]handler{
	"edit": func(s *Server, w http.ResponseWriter, r *http.Request, current *session, _ string) {
		r.Body = http.MaxBytesReader(w, r.Body, maxForm)
		s.serveEdit(w, r, current)
	},
	"changed": newFormHandler((*reader).restore), "delete": newFormHandler((*reader).delete),
	"undelete": newFormHandler((*reader).undelete),
	"export":   (*Server).serveExport, "upload": (*Server).serveUpload, "import": newFormHandler((*reader).importFile),
	"key": (*Server).serveReveal, "versions": (*Server).serveReveal,
	"sign-in": func(s *Server, w http.ResponseWriter, r *http.Request, current *session, _ string) {
		r.Body = http.MaxBytesReader(w, r.Body, maxSmallForm)
		s.serveSignIn(w, r, current)
	},
	"sign-out": func(s *Server, w http.ResponseWriter, _ *http.Request, current *session, _ string) {
		s.signOut(current)
		redirect(w, "keys")
	},
}

// serveReveal answers the button that reveals a secret.
func (s *Server) serveReveal(w http.ResponseWriter, r *http.Request, current *session, name string) {
	r.Body = http.MaxBytesReader(w, r.Body, maxSmallForm)
	s.servePage(w, r, current, name)
}

// findHandler returns the handler of a request, nil if there is none.
func findHandler(method, name string) handler {
	switch {
	case method == http.MethodPost:
		return forms[name]
	case pageReaders[name] != nil:
		return (*Server).servePage
	}
	return otherPages[name]
}

// Routes returns the requests that a console answers, as in "GET keys", so that a test can check
// the permissions of each.
func Routes() (routes []string) {
	for _, name := range slices.Concat(assetNames, slices.Collect(maps.Keys(pageReaders)),
		slices.Collect(maps.Keys(otherPages))) {
		routes = append(routes, "GET "+name)
	}
	for name := range forms {
		routes = append(routes, "POST "+name)
	}
	return routes
}

// needsConnection reports whether a page reads through gRPC. The other pages ask members over HTTP,
// and help most while the cluster is down.
func needsConnection(name string) bool {
	return name != "cluster" && name != "load" && name != "backup" && name != firstPage
}

// needsConfirmation reports whether a page shows what members answer even without a majority, and
// has no read of keys that would notice this.
func needsConfirmation(name string) bool {
	return slices.Contains([]string{"leases", "lease", "load", "backup"}, name)
}

// needsMajority reports whether a request cannot be answered from the data of one member.
func needsMajority(method, name string) bool {
	isWrite := method == http.MethodPost && name != "key" && name != "versions" // these only reveal a secret
	return isWrite || isBulk(name) || changesKeys(method, name) || name == "users" || name == "live" || name == "events"
}

// changesKeys reports whether a request writes keys, or only prepares that.
func changesKeys(method, name string) bool {
	return slices.Contains([]string{"edit", "new", "delete", "upload", "import"}, name) ||
		(name == "changed" || name == "undelete") && method == http.MethodPost
}

// isBulk reports whether a request may read all keys of a folder with their values.
func isBulk(name string) bool {
	return slices.Contains([]string{"changed", "delete", "export", "import", "undelete"}, name)
}

// isOwnPage reports whether an address is the relative address of one of the pageReaders.
func isOwnPage(address string) bool {
	name, query, _ := strings.Cut(address, "?")
	return pageReaders[name] != nil && !strings.ContainsAny(query, `#\`)
}

// ownAddress returns the relative address of the requested page, or the first page if there is no
// such page. For an upload, it returns the page that chooses the file.
func ownAddress(r *http.Request) string {
	address := r.URL.Path[strings.LastIndex(r.URL.Path, "/")+1:]
	if address == "upload" {
		address = "import"
	}
	if r.URL.RawQuery != "" {
		address += "?" + r.URL.RawQuery
	}
	if strings.Contains(r.URL.Path, "?") || !isOwnPage(address) { // an escaped ? would begin the parameters
		return firstPage
	}
	return address
}
