package remote

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	neturl "net/url"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

func TestNeedsOtherLogin(t *testing.T) {
	for err, want := range map[error]bool{
		nil:                              false,
		fs.ErrPermission:                 false,
		rpctypes.ErrGRPCNoLeader:         false,
		rpctypes.ErrGRPCInvalidAuthToken: false,

		rpctypes.ErrUserEmpty: true,
		fmt.Errorf("log in as root: %w", rpctypes.ErrGRPCAuthFailed): true,
		errors.New("403 Forbidden: etcdserver: permission denied"):   true,
		errors.New("auth: user name not found"):                      true,
		errors.New("127.0.0.1:2379 " + clearTextReason):              true,
	} {
		assert.Equal(t, want, NeedsOtherLogin(err), "%v", err)
	}
}

func TestExplainSilence(t *testing.T) {
	for _, tc := range []struct {
		scheme string
		cause  error
		want   string
	}{
		{"http", context.DeadlineExceeded, diagnosis.NoResponse},
		{"http", io.EOF, diagnosis.NeedsTLS},
		{"https", io.EOF, "EOF"},
		{"https", http.ErrSchemeMismatch, "it has no TLS: give it its --cluster-key or certificates, " +
			"or write http:// if it never had any"},
		{"https", x509.UnknownAuthorityError{}, diagnosis.UnknownAuthority},
		{
			"https", &net.OpError{Op: "remote error", Err: tls.AlertError(116)},
			"it requires a client certificate: give --cert and --key",
		},
		{"https", &net.OpError{Op: "remote error", Err: tls.AlertError(45)}, diagnosis.ExpiredCertificate},
		{"https", &net.OpError{Op: "remote error", Err: tls.AlertError(42)}, diagnosis.RefusedCertificate},
		{
			"https", &net.OpError{Op: "remote error", Err: tls.AlertError(70)},
			"it refuses the handshake: tls: protocol version not supported",
		},
		{"http", errors.New("malformed HTTP response"), "it serves no HTTP pages"},
		{"http", os.NewSyscallError("connect", syscall.ECONNREFUSED), "connection refused"},
	} {
		assert.Equal(t, tc.want, explainSilence(&neturl.Error{URL: tc.scheme + "://127.0.0.1", Err: tc.cause}))
	}
	assert.Equal(t, "other", explainSilence(errors.New("other")))
}

func TestExplainReadError(t *testing.T) {
	for err, want := range map[error]string{
		status.Error(codes.DeadlineExceeded, "late"): diagnosis.NoResponse,
		rpctypes.ErrGRPCNoLeader:                     "etcdserver: no leader",
	} {
		assert.Equal(t, want, explainReadError(err))
	}
}

func TestExplainMalformed(t *testing.T) {
	for url, want := range map[string]string{
		"http://127.0.0.1:2379": "",
		"https://[::1]:2379":    "",
		"unix:///run/dolmen":    "its socket accepts no connection",
		"http://%zz":            "it is no address: write one as in 10.0.0.1:2379",
		"tcp://127.0.0.1:2379":  "its scheme is unknown: write http:// or https://",
		"http://127.0.0.1":      "it has no port: add one, usually :2379",
	} {
		assert.Equal(t, want, explainMalformed(url), url)
	}
}

func TestDecodeResponse(t *testing.T) {
	for _, tc := range []struct {
		status     int
		body, text string
		is         error
	}{
		{http.StatusOK, `{}`, "", nil},
		{http.StatusOK, `<html>`, "page: invalid character", nil},
		{http.StatusNotFound, "", "page does not exist", ErrNoPage},
		{http.StatusForbidden, "permission denied\n", "page: permission denied; name an", ErrNoAdministrator},
		{http.StatusBadGateway, `{"code":14,"message":"no leader"}`, "page: Bad Gateway: no leader", nil},
	} {
		body := io.NopCloser(strings.NewReader(tc.body))
		resp := &http.Response{StatusCode: tc.status, Status: http.StatusText(tc.status), Body: body}
		err := decodeResponse("page", resp, &struct{}{})
		if tc.text == "" {
			assert.NoError(t, err)
			continue
		}
		assert.ErrorContains(t, err, tc.text)
		for _, known := range []error{ErrNoPage, ErrNoAdministrator} {
			assert.Equal(t, errors.Is(tc.is, known), errors.Is(err, known), "%v", err)
		}
	}
}
