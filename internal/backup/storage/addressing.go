package storage

import (
	"bytes"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"sync/atomic"

	"github.com/minio/minio-go/v7"
)

// refusesPathStyle matches the error of a server that wants the bucket in the host name, such as
// Tencent's PathStyleDomainForbidden. Providers do not agree on a code.
var refusesPathStyle = regexp.MustCompile(
	`(?i)<(Code|Message)>[^<]*(path.?style|virtual.?(host|style)|InvalidPathAccess)`)

// maxRefusalBytes is how much of an error is searched for refusesPathStyle.
const maxRefusalBytes = 4 << 10

// addressingTransport moves the name of the bucket from the path into the host name, once the
// server has demanded that. The path comes first, because most private servers have no DNS names
// for buckets.
type addressingTransport struct {
	http.RoundTripper
	host      string // of the endpoint
	needsHost atomic.Bool
}

// chooseLookup tells the S3 client how to address the bucket.
func (t *addressingTransport) chooseLookup(url.URL, string) minio.BucketLookupType {
	if t.needsHost.Load() {
		return minio.BucketLookupDNS
	}
	return minio.BucketLookupAuto // the host name at Amazon, Google and Alibaba, and else the path
}

// RoundTrip implements http.RoundTripper. It replaces a refusal of the path by an error after which
// the S3 client repeats the request. The client then addresses and signs it anew.
func (t *addressingTransport) RoundTrip(request *http.Request) (*http.Response, error) {
	answer, err := t.RoundTripper.RoundTrip(request)
	if err != nil || request.URL.Hostname() != t.host || answer.StatusCode < http.StatusBadRequest {
		return answer, err
	}

	body := answer.Body
	start, err := io.ReadAll(io.LimitReader(body, maxRefusalBytes))
	if err != nil {
		_ = body.Close() // the answer is of no use anyway
		return nil, err
	}
	answer.Body = readCloser{io.MultiReader(bytes.NewReader(start), body), body}
	if refusesPathStyle.Match(start) {
		t.needsHost.Store(true)
		answer.Body = readCloser{strings.NewReader(
			"<Error><Code>RequestError</Code><Message>the bucket must be in the host name</Message></Error>"), body}
	}
	return answer, nil
}
