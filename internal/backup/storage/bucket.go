package storage

import (
	"bytes"
	"cmp"
	"context"
	"crypto/fips140"
	"crypto/md5"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync/atomic"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/encrypt"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/input"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/certs/pemfile"
)

const (
	// partBytes is the size of the parts in which a large object is uploaded, and the memory that
	// an upload takes. S3 allows 10,000 parts, so an object has up to 160 GB.
	partBytes = 16 << 20
	maxParts  = 10_000

	// attempts is how often a request is tried. The client waits up to a second between them.
	attempts = 3

	// abortTimeout is how long it may take to remove the parts of a failed upload.
	abortTimeout = 10 * time.Second
)

// bucket is a target on an S3 server.
type bucket struct {
	client       *minio.Core
	name, prefix string // the prefix is empty or ends with a slash
	sse          encrypt.ServerSide

	// unconditional says that the server does not support conditional writes, which store an object
	// only if its name is free.
	unconditional atomic.Bool

	// unsorted is true once the server has listed objects in another order than that of their names.
	unsorted atomic.Bool
}

// openBucket returns the target at an address of the form s3://bucket/prefix. It does not connect
// to the server.
func openBucket(address string, o Options) (*bucket, error) {
	u, err := url.Parse(address)
	if err != nil || !isBucketURL(u) {
		return nil, errors.New(
			"the address of backups in S3 must have the form s3://bucket/prefix; credentials and endpoint are separate settings")
	}

	b := &bucket{name: u.Host, prefix: strings.Trim(u.Path, "/")}
	if b.prefix != "" {
		b.prefix += "/"
	}
	if b.sse, err = parseServerEncryption(o.ServerEncryption); err != nil {
		return nil, err
	}

	server, err := findServer(o)
	if err != nil {
		return nil, err
	}
	endpoint, err := parseEndpoint(cmp.Or(server.endpoint, "https://s3.amazonaws.com"))
	if err != nil {
		return nil, err
	}
	settings := &minio.Options{Secure: endpoint.Scheme == "https", MaxRetries: attempts, Region: server.region}

	stallTimeout := cmp.Or(o.stallTimeout, timeout)
	transport, err := newTransport(settings.Secure, o.CAFile, stallTimeout)
	if err != nil {
		return nil, err
	}

	// datedTransport records the server's time from responses, and regionalTransport sends each
	// request to the region for which it is signed. b.client is set below, before any request can
	// ask for the credentials.
	settings.Transport = datedTransport{regionalTransport{
		RoundTripper: checkedTransport{cmp.Or[http.RoundTripper](o.transport, transport), stallTimeout},
		credentials:  func() (credentials.Value, error) { return b.client.GetCreds() },
	}}

	if o.PathStyle || net.ParseIP(endpoint.Hostname()) != nil {
		settings.BucketLookup = minio.BucketLookupPath
	} else {
		addressing := &addressingTransport{RoundTripper: settings.Transport, host: endpoint.Hostname()}
		settings.Transport, settings.BucketLookupViaURL = addressing, addressing.chooseLookup
	}

	if settings.Creds, err = findCredentials(o.Credentials); err != nil {
		return nil, err
	}
	if b.client, err = minio.NewCore(endpoint.Host, settings); err != nil {
		return nil, fmt.Errorf("the settings for backups in S3: %w", err)
	}
	return b, nil
}

// isBucketURL reports whether u has a host, which names the bucket, and nothing else but a scheme
// and a path.
func isBucketURL(u *url.URL) bool {
	return u.Host != "" && u.User == nil && u.Port() == "" && u.RawQuery == "" && u.Fragment == ""
}

// parseEndpoint parses the URL of an S3 server, which has only a scheme, a host and perhaps a port.
func parseEndpoint(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	if err != nil || u.Scheme != "https" && u.Scheme != "http" || u.Host == "" || u.User != nil || u.RawQuery != "" ||
		u.Fragment != "" ||
		strings.Trim(u.Path, "/") != "" {
		return nil, errors.New(
			"the endpoint for backups must be a URL such as https://minio.example:9000; bucket and credentials are separate settings")
	}
	return u, nil
}

// parseServerEncryption parses Options.ServerEncryption.
func parseServerEncryption(text string) (encrypt.ServerSide, error) {
	// kind is empty if the text begins with aws:kms. key is then the rest, with its colon.
	kind, key, _ := strings.Cut(text, "aws:kms")
	switch {
	case text == "":
		return nil, nil
	case text == "AES256":
		return encrypt.NewSSE(), nil
	case kind == "" && (key == "" || len(key) > 1 && key[0] == ':'):
		return encrypt.NewSSEKMS(strings.TrimPrefix(key, ":"), nil)
	}
	return nil, fmt.Errorf("the server's encryption of backups is AES256, aws:kms or aws:kms:KEY, not %q", text)
}

// newTransport returns the HTTP transport for requests to S3. secure says that the endpoint uses
// HTTPS. In that case the transport also trusts the certificate authorities in caFile, if one is
// given. If that file is unusable, it returns an error, and the transport must not be used.
//
// A request fails if the server accepts no data, or does not respond, for stallTimeout.
func newTransport(secure bool, caFile string, stallTimeout time.Duration) (*http.Transport, error) {
	transport, err := minio.DefaultTransport(secure)
	if err != nil {
		return nil, err
	}

	transport.ResponseHeaderTimeout = stallTimeout
	dial := transport.DialContext
	transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return deadline.Limits{Write: stallTimeout}.Apply(conn), nil
	}

	if caFile != "" && secure {
		transport.TLSClientConfig.RootCAs, err = readRoots(caFile)
	}
	return transport, err
}

// String implements archive.Target.
func (b *bucket) String() string { return strings.TrimSuffix("s3://"+b.name+"/"+b.prefix, "/") }

// Create implements archive.Target. The write is conditional: it asks the server to store the
// object only if its name is free.
//
// Some servers ignore or reject this condition, such as Google's
// (cloud.google.com/storage/docs/request-preconditions), and older versions of Ceph at the end of
// an upload in parts (github.com/ceph/ceph/pull/64830). So Create also checks whether the object
// exists before it uploads. On such a server, two concurrent uploads of one object can both
// succeed. That does no harm, because objects with equal names have equal content.
func (b *bucket) Create(ctx context.Context, name string, r io.Reader) error {
	if err := b.checkFree(ctx, name); err != nil {
		return err
	}
	key := b.prefix + name

	// The size of r is unknown. Read up to one part, to learn whether the object can be uploaded in
	// one request or must be uploaded in parts.
	source := &archive.SourceReader{Context: ctx, Reader: r}
	var first bytes.Buffer
	_, err := io.CopyN(&first, source, partBytes)
	switch {
	case errors.Is(err, io.EOF): // the object is smaller than one part
		err = b.storeIfFree(func(o minio.PutObjectOptions) error { return b.uploadWhole(ctx, key, first.Bytes(), o) })
	case err == nil:
		err = b.uploadParts(ctx, key, first.Bytes(), source)
	}
	if source.Err != nil {
		return source.Err // reading r has failed, which is no fault of the server
	}
	return b.explain("write", name, err)
}

// checkFree returns archive.ErrExists if an object exists. If the server responds with an error,
// which is usually "not found", the name counts as free.
func (b *bucket) checkFree(ctx context.Context, name string) error {
	if _, err := b.client.StatObject(ctx, b.name, b.prefix+name, minio.StatObjectOptions{}); err != nil {
		if minio.ToErrorResponse(err).Code == "" { // there was no answer
			return b.explain("write", name, err)
		}
		return nil
	}

	// A web page has the same headers as an object, and callers drop data that they believe to be
	// archived. So a listing must confirm the object.
	isListed, err := b.isListed(ctx, name)
	if isListed {
		return fmt.Errorf("write %s in %s: %w", name, b, archive.ErrExists)
	}
	return err
}

// putOptions returns the options of an unconditional upload.
func (b *bucket) putOptions() minio.PutObjectOptions {
	return minio.PutObjectOptions{ServerSideEncryption: b.sse, ContentType: objectType}
}

// storeIfFree calls store, which makes the request that gives an object its name, with the
// condition that the name is free. If the server rejects the condition, it calls store without it.
func (b *bucket) storeIfFree(store func(minio.PutObjectOptions) error) error {
	if !b.unconditional.Load() {
		o := b.putOptions()
		o.SetMatchETagExcept("*") // If-None-Match
		if err := store(o); minio.ToErrorResponse(err).Code != minio.NotImplemented {
			return err
		}
	}

	err := store(b.putOptions())
	if minio.ToErrorResponse(err).Code != minio.NotImplemented { // otherwise the server lacks another feature
		b.unconditional.Store(true)
	}
	return err
}

// sumMD5 returns the checksum of an upload. Buckets that protect objects from removal require it.
func sumMD5(content []byte) string {
	var sum [md5.Size]byte
	fips140.WithoutEnforcement(func() { sum = md5.Sum(content) }) // it only detects damage
	return base64.StdEncoding.EncodeToString(sum[:])
}

// uploadWhole uploads an object in one request.
func (b *bucket) uploadWhole(ctx context.Context, key string, content []byte, o minio.PutObjectOptions) error {
	signed := ""
	if len(content) == 0 {
		// Without TLS the client signs the content in chunks, and Ceph refuses such a request if
		// there is no chunk. So the checksum of all content is given.
		o.DisableContentSha256, signed = true, fmt.Sprintf("%x", sha256.Sum256(nil))
	}
	_, err := b.client.PutObject(ctx, b.name, key, bytes.NewReader(content), int64(len(content)),
		sumMD5(content), signed, o)
	return err
}

// uploadParts uploads a large object in parts. part is the first part, and has the length
// partBytes. uploadParts reads each further part from rest, and overwrites part with it. After an
// error, it aborts the upload.
func (b *bucket) uploadParts(ctx context.Context, key string, part []byte, rest *archive.SourceReader) (err error) {
	id, err := b.client.NewMultipartUpload(ctx, b.name, key, b.putOptions())
	if err != nil {
		return err
	}

	defer func() {
		if err != nil {
			// The abort must also run if ctx has ended.
			abort, cancel := context.WithTimeout(context.WithoutCancel(ctx), abortTimeout)
			defer cancel()
			// If the abort fails, the lifecycle rules of the bucket remove the parts.
			_ = b.client.AbortMultipartUpload(abort, b.name, key, id)
		}
	}()

	var parts []minio.CompletePart
	for len(part) > 0 {
		if len(parts) == maxParts {
			return fmt.Errorf("the object is larger than %s", units.FormatBytes(partBytes*maxParts))
		}

		number := len(parts) + 1
		sent, err := b.client.PutObjectPart(ctx, b.name, key, id, number, bytes.NewReader(part), int64(len(part)),
			minio.PutObjectPartOptions{Md5Base64: sumMD5(part)})
		if err != nil {
			return err
		}
		parts = append(parts, minio.CompletePart{PartNumber: number, ETag: sent.ETag})

		// Read the next part. At the end of rest, ReadFull returns ErrUnexpectedEOF with a shorter
		// last part, or EOF with an empty part, which ends the loop. A source that fails can return
		// ErrUnexpectedEOF too, so only rest.Err tells a failure from the end.
		n, _ := io.ReadFull(rest, part[:partBytes])
		if rest.Err != nil {
			return rest.Err
		}
		part = part[:n]
	}

	return b.storeIfFree(func(o minio.PutObjectOptions) error {
		_, err := b.client.CompleteMultipartUpload(ctx, b.name, key, id, parts, o)
		return err
	})
}

// Open implements archive.Target.
func (b *bucket) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	content, _, _, err := b.client.GetObject(ctx, b.name, b.prefix+name, minio.GetObjectOptions{})
	if errors.As(err, new(answerError)) {
		// Some proxies replace each error of the server by a page of their own.
		if isListed, listErr := b.isListed(ctx, name); listErr == nil && !isListed {
			return nil, fmt.Errorf("read %s in %s: %w", name, b, archive.ErrNotFound)
		}
	}
	if err != nil {
		return nil, b.explain("read", name, err)
	}
	return &bucketReader{ReadCloser: content, bucket: b, name: name}, nil
}

// bucketReader is the content of an object, which is downloaded while it is read.
type bucketReader struct {
	io.ReadCloser
	bucket *bucket
	name   string
}

// Read implements io.Reader.
func (r *bucketReader) Read(p []byte) (int, error) {
	n, err := r.ReadCloser.Read(p)
	if err != nil && !errors.Is(err, io.EOF) {
		err = r.bucket.explain("read", r.name, err)
	}
	return n, err
}

// Remove implements archive.Target. S3 does not say whether there was an object.
func (b *bucket) Remove(ctx context.Context, name string) error {
	return b.explain("remove", name, b.client.RemoveObject(ctx, b.name, b.prefix+name, minio.RemoveObjectOptions{}))
}

// explain returns the error for an operation on an object that has failed. It wraps one of the
// errors of package archive, and says what to do. name is empty if the operation concerns the whole
// bucket.
func (b *bucket) explain(operation, name string, err error) error {
	if err == nil || errors.Is(err, context.Canceled) {
		return err
	}
	if name != "" {
		operation += " " + name + " in"
	}
	text, kind := b.classify(err)
	if text == "" {
		return fmt.Errorf("%s %s: %w", operation, b, kind)
	}
	return fmt.Errorf("%s %s: %w: %s", operation, b, kind, text)
}

// classify translates an error of the S3 client. kind is the corresponding error of package
// archive. text gives the cause and the remedy, and is empty if kind says enough.
func (b *bucket) classify(err error) (text string, kind error) {
	if failed, ok := errors.AsType[credentialsError](err); ok {
		return failed.classify()
	}

	response := minio.ToErrorResponse(err)
	switch response.Code {
	case "":
		// Without a code, no S3 server has responded.
		return b.describeNetworkError(err), archive.ErrUnavailable
	case minio.NoSuchKey:
		return "", archive.ErrNotFound
	case minio.PreconditionFailed:
		return "", archive.ErrExists
	case minio.NoSuchBucket:
		return fmt.Sprintf("the bucket %s does not exist; create it, or correct the address",
			b.name), archive.ErrUnavailable
	case "RequestTimeTooSkewed":
		return "the clock of this machine differs too much from that of the server; correct the clock",
			archive.ErrUnavailable
	case minio.AuthorizationHeaderMalformed, minio.InvalidRegion, "PermanentRedirect",
		"IllegalLocationConstraintException":
		if response.Region != "" {
			return fmt.Sprintf("the bucket is in the region %s; set this region",
				response.Region), archive.ErrUnavailable
		}
		return fmt.Sprintf("the region is wrong; set that of the bucket (%s)", response.Message), archive.ErrUnavailable
	case "InvalidAccessKeyId":
		return "the server does not know the access key", archive.ErrForbidden
	case "SignatureDoesNotMatch":
		return "the secret key does not belong to the access key", archive.ErrForbidden
	case "ExpiredToken":
		return "the credentials have expired", archive.ErrForbidden
	case "QuotaExceeded":
		// This response has the status 403. Without this case, the check below would take it for a
		// missing permission.
		return "the quota of the bucket or of its user is used up; raise it, or run dolmen backup prune",
			archive.ErrUnavailable
	}

	if response.StatusCode == http.StatusForbidden || response.StatusCode == http.StatusUnauthorized {
		return "the credentials do not permit it (" + response.Message + ")", archive.ErrForbidden
	}
	return fmt.Sprintf("the server answered %s: %s", response.Code, response.Message), archive.ErrUnavailable
}

// describeNetworkError returns the text for a request to which no S3 server has answered.
func (b *bucket) describeNetworkError(err error) string {
	if answer, ok := errors.AsType[answerError](err); ok {
		return fmt.Sprintf("the answer of %s %v", b.client.EndpointURL().Host, answer)
	}
	if _, ok := errors.AsType[x509.UnknownAuthorityError](err); ok {
		return fmt.Sprintf("the certificate of %s is signed by an unknown authority; give its CA file",
			b.client.EndpointURL().Host)
	}
	return fmt.Sprintf("no connection to %s: %v", b.client.EndpointURL().Host, err)
}

// readRoots returns the system's certificate authorities and those of a file.
func readRoots(file string) (*x509.CertPool, error) {
	roots, err := x509.SystemCertPool()
	if err != nil {
		roots = x509.NewCertPool()
	}
	text, err := input.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("read the CA file for backups: %w", err)
	}

	// The member's parser accepts more forms of a file. Go's skips the certificates that it cannot
	// parse, which a large bundle may have.
	all, err := pemfile.ParseCertificates(text)
	for _, cert := range all {
		roots.AddCert(cert)
	}
	if err != nil && !roots.AppendCertsFromPEM(text) {
		return nil, fmt.Errorf("the CA file for backups, %s, has no certificate in PEM", file)
	}
	return roots, nil
}

// Clock implements archive.Target. The time is in the header Date of any answer, even of one that
// refuses the request.
func (b *bucket) Clock(ctx context.Context) (time.Time, error) {
	var date time.Time
	_, err := b.client.BucketExists(context.WithValue(ctx, dateKey{}, &date), b.name)
	if err == nil && date.IsZero() {
		return date, fmt.Errorf("%w: the answers of %s have no date", archive.ErrUnavailable, b)
	}
	if date.IsZero() {
		return date, b.explain("read the time of", "", err)
	}
	return date, nil
}

// dateKey is the key of a *time.Time in the context of a request. datedTransport sets this time to
// the date of the answer.
type dateKey struct{}

// datedTransport sends requests, and stores the dates of their answers for Clock.
type datedTransport struct{ http.RoundTripper }

// RoundTrip implements http.RoundTripper.
func (t datedTransport) RoundTrip(request *http.Request) (*http.Response, error) {
	answer, err := t.RoundTripper.RoundTrip(request)
	if date, isWanted := request.Context().Value(dateKey{}).(*time.Time); isWanted && err == nil {
		*date, _ = http.ParseTime(answer.Header.Get("Date")) // zero if there is none
	}
	return answer, err
}
