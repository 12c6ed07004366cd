package storage

import (
	"net/http"
	"regexp"
	"strings"

	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/signer"
)

// fallbackHost matches the end of the hosts that the S3 client uses for us-east-1, and for each
// region that its table lacks. signedRegion finds the region in the header Authorization.
var (
	fallbackHost = regexp.MustCompile(`(^|\.)(s3\.(?:dualstack\.)?)us-east-1\.amazonaws\.com$`)
	signedRegion = regexp.MustCompile(`Credential=[^/]*/\d{8}/([a-z0-9-]+)/s3/`)
)

// regionalTransport sends requests to the region of Amazon for which they are signed. The S3 client
// takes hosts from a table of regions, and has no setting that overrides it.
type regionalTransport struct {
	http.RoundTripper
	credentials func() (credentials.Value, error)
}

// RoundTrip implements http.RoundTripper. If the S3 client does not know a region, it signs the
// request for that region but addresses it to us-east-1. RoundTrip sends a copy of such a request
// to the host of the right region. Other requests pass unchanged.
func (t regionalTransport) RoundTrip(request *http.Request) (*http.Response, error) {
	region := "" // stays empty if the request is not signed
	if match := signedRegion.FindStringSubmatch(request.Header.Get("Authorization")); match != nil {
		region = match[1]
	}
	if region == "" || region == "us-east-1" || !fallbackHost.MatchString(request.URL.Host) {
		return t.RoundTripper.RoundTrip(request)
	}

	keys, err := t.credentials()
	if err != nil {
		if request.Body != nil {
			_ = request.Body.Close() // a transport must do so, also after an error
		}
		return nil, err
	}

	moved := request.Clone(request.Context())

	// In the host, ${1} is the dot after a bucket's name, and ${2} is "s3." or "s3.dualstack.".
	moved.URL.Host = fallbackHost.ReplaceAllString(request.URL.Host, "${1}${2}"+region+"."+amazonDomain(region))
	moved.Host = moved.URL.Host

	// The signature covers the host, so the request needs a new signature.
	moved = signer.SignV4(*moved, keys.AccessKeyID, keys.SecretAccessKey, keys.SessionToken, region)
	return t.RoundTripper.RoundTrip(moved)
}

// amazonDomain returns the domain of a region's servers.
func amazonDomain(region string) string {
	switch {
	case strings.HasPrefix(region, "cn-"):
		return "amazonaws.com.cn"
	case strings.HasPrefix(region, "eusc-"):
		return "amazonaws.eu"
	}
	return "amazonaws.com"
}
