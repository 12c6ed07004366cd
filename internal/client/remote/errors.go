package remote

import (
	"crypto/x509"
	"errors"
	"io"
	"net/http"
	neturl "net/url"
	"os"
	"regexp"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

// NeedsOtherLogin reports whether a cluster has refused a request because of its user or password.
// It is also true if the credentials were withheld from a URL without TLS.
// A retry cannot help then.
func NeedsOtherLogin(err error) bool {
	refusals := []error{
		rpctypes.ErrUserEmpty, rpctypes.ErrAuthFailed, rpctypes.ErrPermissionDenied, rpctypes.ErrUserNotFound,
	}
	// Only the text is the same over gRPC, etcd's client and HTTP. etcd 3.5 gives some of these
	// errors another prefix.
	isMentioned := func(refusal error) bool {
		text := strings.TrimPrefix(refusal.Error(), "etcdserver: ")
		return strings.Contains(err.Error(), refusal.Error()) || strings.Contains(err.Error(), "auth: "+text)
	}
	return err != nil && (slices.ContainsFunc(refusals, isMentioned) || strings.Contains(err.Error(), clearTextReason))
}

// isRefusal reports whether a member has refused a request because of its user.
func isRefusal(err error) bool {
	refusals := []error{
		rpctypes.ErrUserEmpty, rpctypes.ErrPermissionDenied, rpctypes.ErrInvalidAuthToken, rpctypes.ErrAuthOldRevision,
	}
	return err != nil && slices.ContainsFunc(refusals, func(r error) bool { return errors.Is(rpctypes.Error(err), r) })
}

// lacksGRPC reports whether a call has failed because its address speaks HTTP, but not gRPC. gRPC
// has no types for these errors.
func lacksGRPC(err error) bool {
	signs := []string{"looked like an HTTP/1.1 header", "unexpected HTTP status code", "unexpected content-type"}
	return slices.ContainsFunc(signs, func(sign string) bool { return strings.Contains(err.Error(), sign) })
}

// explainReadError returns the reason for which tryRead has failed.
func explainReadError(err error) string {
	if status.Code(err) == codes.DeadlineExceeded {
		return diagnosis.NoResponse
	}
	return status.Convert(err).Message()
}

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
		return diagnosis.NoResponse
	case errors.Is(err, io.EOF) && strings.HasPrefix(request.URL, "http:"): // a port with TLS closes the connection
		return "it may need TLS: write https:// and give --cacert"
	case errors.Is(err, http.ErrSchemeMismatch):
		return "it has no TLS: write http://"
	case errors.As(err, &authority):
		return diagnosis.UnknownAuthority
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

// TrimRPCPrefix returns the text of an error without the prefix that gRPC adds.
func TrimRPCPrefix(err error) string {
	return regexp.MustCompile(`rpc error: code = \w+ desc = `).ReplaceAllString(err.Error(), "")
}
