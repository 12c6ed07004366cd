package remote

import (
	"crypto/x509"
	"errors"
	"io"
	"net"
	"net/http"
	neturl "net/url"
	"os"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

// NeedsOtherLogin is rpcerr.NeedsOtherUser for the errors of this package. It goes by their texts,
// which alone are the same over gRPC, etcd's client and HTTP. It is also true if the credentials
// were withheld from a URL without TLS.
func NeedsOtherLogin(err error) bool {
	if err == nil {
		return false
	}
	return rpcerr.NeedsOtherUser(rpcerr.Mentioned(err.Error())) || strings.Contains(err.Error(), clearTextReason)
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
	return rpcerr.Text(err)
}

// explainSilence describes why an HTTP request to a member has failed, in a short text for the
// operator. It drops the URL that net/http adds to its errors. For common TLS mistakes, the text
// also says how to correct the command line.
func explainSilence(err error) string {
	var request *neturl.Error
	var call *os.SyscallError
	var network *net.OpError
	var authority x509.UnknownAuthorityError
	switch {
	case !errors.As(err, &request):
		return err.Error()
	case request.Timeout():
		return diagnosis.NoResponse
	case errors.Is(err, io.EOF) && strings.HasPrefix(request.URL, "http:"): // a port with TLS closes the connection
		return diagnosis.NeedsTLS
	case errors.Is(err, http.ErrSchemeMismatch):
		return diagnosis.LacksTLS
	case certs.IsOtherClusterKey(err):
		return diagnosis.OtherClusterKey
	case errors.As(err, &authority):
		return diagnosis.UnknownAuthority
	case errors.As(err, &network) && network.Op == "remote error":
		return explainAlert(network.Err.Error())
	case strings.Contains(err.Error(), "malformed HTTP"): // the error quotes the bytes of HTTP/2
		return "it serves no HTTP pages"
	case errors.As(err, &call):
		return call.Err.Error()
	}
	return request.Err.Error()
}

// explainAlert describes a TLS alert that a server has sent. crypto/tls exports only its text.
func explainAlert(alert string) string {
	switch {
	case alert == "tls: certificate required":
		return diagnosis.NeedsCertificate
	case alert == "tls: expired certificate":
		return diagnosis.ExpiredCertificate
	case strings.Contains(alert, "certificate"):
		return diagnosis.RefusedCertificate
	}
	return diagnosis.RefusedHandshake + alert
}
