package console

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// requestError is an error that the request has caused, and not the cluster.
type requestError struct {
	status int // of HTTP, 4xx
	error
}

var (
	// errWriteDenied tells a denied write from a denied read, for which the cluster has the same
	// error.
	errWriteDenied = requestError{
		http.StatusForbidden, errors.New("permission denied: your roles do not let you write this key"),
	}
	errIncompleteForm  = requestError{http.StatusBadRequest, errors.New("the form is incomplete")}
	errOutdatedPreview = requestError{http.StatusConflict, errors.New("the preview is outdated; open it again")}
	// errUndoConflict is the error of an undo after another write.
	errUndoConflict = requestError{
		http.StatusConflict, errors.New("the key has changed meanwhile, so nothing was undone"),
	}
)

// errNoMajority is the error of a request that needs a majority while the cluster has none.
var errNoMajority = errors.New("no majority of the members answers, and this needs one; try again when it is back")

// ErrLoginTimeout is the error of a ConnectFunc whose login gets no answer.
var ErrLoginTimeout = errors.New(
	"the login got no answer in time; check that a majority of the members runs, and try again")

// EndpointError says that the flags of the console do not lead to a cluster.
type EndpointError struct {
	Endpoints   string // each with the cause, unless RefusedUser is set
	RefusedUser string // the user of the flags, if the cluster has refused the password
}

// Error implements error.
func (e *EndpointError) Error() string { return e.describe(english) }

func (e *EndpointError) describe(l language) string {
	if e.RefusedUser != "" {
		return l.say(
			"the cluster at %s refuses the user %s, because the name or the password is wrong; correct --user or --password", e.Endpoints, e.RefusedUser)
	}
	return l.say("no member answers at %s; correct the flags of dolmen console, or start the member", e.Endpoints)
}

func isDenied(err error) bool { return errors.Is(rpctypes.Error(err), rpctypes.ErrPermissionDenied) }

// isUnknownUser reports whether an error says that a certificate names no user. An unknown name
// with a password fails like a wrong password.
func isUnknownUser(err error) bool { return errors.Is(rpctypes.Error(err), rpctypes.ErrUserNotFound) }

// needsSignIn reports whether an error says that the cluster wants to know the user. The password
// of a session fails once it has been changed, and a person can then give the new one.
func needsSignIn(err error) bool {
	return rpcerr.NeedsLogin(err) || errors.Is(rpctypes.Error(err), rpctypes.ErrAuthFailed)
}

// findCause returns the cause for which a request to the cluster has failed with err. A timeout or
// a lost connection does not tell it, so findCause asks whether members answer, and whether they
// have a majority. It does so even if ctx has expired. It returns err if it finds no better cause.
func (r *reader) findCause(ctx context.Context, err error) error {
	_, isRefused := findRefusal(err)
	isKnown := isRefused || errors.Is(err, context.Canceled) ||
		errors.As(err, new(*EndpointError)) || errors.As(err, new(partialWriteError))
	switch {
	case err == nil || r.cluster == nil:
		return err
	case isDenied(err) && r.cluster.API().Username == "":
		// Members deny the certificate of a cluster key without a user, instead of asking for one.
		return rpctypes.ErrUserEmpty
	case isKnown:
		return err
	}

	ctx = context.WithoutCancel(ctx) // both steps have their own timeouts
	asked := r.cluster.Endpoints()
	if _, unreached := r.cluster.Reach(ctx); unreached != nil {
		return unreached
	}
	if errors.Is(err, errNoMajority) {
		if slices.Equal(asked, r.cluster.Endpoints()) {
			return err
		}
		err = context.DeadlineExceeded // only a silent member was asked
	}
	return cmp.Or(r.requireMajority(ctx), err)
}

// findRefusal returns the HTTP status and the text for an error that the request has caused, such
// as a wrong password or a compacted revision. ok is false for all other errors, which count as
// failures of the cluster or of the connection to it.
func findRefusal(err error) (found requestError, ok bool) {
	switch known := rpctypes.Error(err); {
	case errors.As(err, &found): // err is a requestError already
	case findSiteRefusal(err) != "":
		found = requestError{http.StatusConflict, errors.New(findSiteRefusal(err))}
	case errors.Is(known, rpctypes.ErrAuthFailed):
		found = requestError{
			http.StatusForbidden,
			errors.New("the name or the password is wrong; try again, or ask an administrator for a new password"),
		}
	case isUnknownUser(err):
		found = requestError{
			http.StatusForbidden,
			errors.New(
				"the certificate names no user of the cluster; sign in, or ask an administrator to add a user with its common name"),
		}
	case isDenied(err) || needsSignIn(err):
		found = requestError{http.StatusForbidden, known}
	case rpcerr.ExceedsRate(err):
		found = requestError{http.StatusTooManyRequests, errors.New(rpcerr.Text(err))} // it names a prefix's limit
		if strings.HasSuffix(err.Error(), "--max-client-requests") {
			found.error = errors.New(
				"you have reached your limit of requests per second; try again later, or ask an administrator to raise --max-client-requests")
		}
	case errors.Is(known, rpctypes.ErrEmptyKey):
		found = requestError{http.StatusBadRequest, errors.New("the address names no key; add key=NAME")}
	case errors.Is(known, rpctypes.ErrFutureRev):
		found = requestError{
			http.StatusNotFound, errors.New("the cluster has not reached this revision; choose an earlier one"),
		}
	case errors.Is(known, rpctypes.ErrCompacted) || errors.As(err, new(*revert.CompactedError)) ||
		errors.As(err, new(*MissingStateError)):
		found = requestError{
			http.StatusGone, errors.New("the required revision has been compacted, so the cluster no longer has it"),
		}
	case errors.Is(known, rpctypes.ErrRequestTooLarge) || rpcerr.ExceedsMessageSize(err):
		found = requestError{
			http.StatusRequestEntityTooLarge,
			errors.New("the request is too large for the cluster; shorten the key or the value"),
		}
	}
	return found, found.error != nil
}

// explain returns the text of an error without the prefixes of gRPC.
func explain(err error) string {
	if found, ok := findRefusal(err); ok {
		return found.Error()
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return "the cluster does not answer in time"
	}
	return rpcerr.Text(err)
}

// chooseStatus returns the HTTP status for an error.
func chooseStatus(err error) int {
	if found, ok := findRefusal(err); ok {
		return found.status
	}
	return http.StatusBadGateway
}

// failedPage is the body of the page with an error.
type failedPage struct {
	IsReadDenied   bool // the user may not read the requested keys
	IsClusterFault bool // the cluster has failed, so the page links to the overview
	NeedsSignIn    bool // the session has ended, or the cluster wants to know the user
}

// writeFailure answers with the page "failed", which explains err. p is the page that could not be
// read or written. Its body is replaced.
func writeFailure(w http.ResponseWriter, r *http.Request, p page, err error) {
	isAboutKeys := p.Parents != nil // only newKeyPage sets Parents
	body := failedPage{IsReadDenied: isDenied(err) && isAboutKeys}
	body.NeedsSignIn = needsSignIn(err) || errors.Is(err, errSessionEnded)

	// An error that the request has not caused (StatusBadGateway) is blamed on the cluster, and the
	// page then links to the overview. The section "cluster" needs no such link, because its pages
	// are about the state of the cluster already.
	body.IsClusterFault = chooseStatus(err) == http.StatusBadGateway && p.Section != "cluster"

	// Begin with the general text for err, and replace it where a more precise one is known.
	p.Body, p.Error = body, explain(err)
	var endpoints *EndpointError
	switch {
	case body.IsReadDenied:
		p.Error = "permission denied: your roles do not let you read these keys"
	case body.NeedsSignIn && p.Unsent != nil: // the user has tried to save a value
		p.Error = "the session has ended, so nothing was written"
	case errors.As(err, &endpoints):
		p.Error = endpoints.describe(chooseLanguage(r))
	}
	writePage(w, r, chooseStatus(err), "failed", p)
}
