package storage

import (
	"bytes"
	"context"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strings"
	"time"
)

const (
	// maxAnswerBytes limits an answer that is not the content of an object. A page of a listing has
	// less than a megabyte, but some servers make no pages.
	maxAnswerBytes = 256 << 20

	// sniffBytes is how much http.DetectContentType looks at.
	sniffBytes = 512

	// objectType is the content type with which objects are stored.
	objectType = "application/octet-stream"
)

// checkedTransport turns answers that are not S3's into errors, which the S3 client retries. The
// client itself trusts the status. It would take a proxy's maintenance page for an empty listing,
// a stored object or the name of a region, and a proxy's 404 for a missing object.
type checkedTransport struct {
	http.RoundTripper
	stallTimeout time.Duration // how long a read of an answer's body may take
}

// RoundTrip implements http.RoundTripper.
func (t checkedTransport) RoundTrip(request *http.Request) (*http.Response, error) {
	ctx, cancel := context.WithCancelCause(request.Context())
	request = request.WithContext(ctx)
	if sent := request.Body; sent != nil && sent != http.NoBody {
		request.Body = readCloser{progressReader{ctx, sent}, sent}
	}
	answer, err := t.RoundTripper.RoundTrip(request)
	if err != nil {
		cancel(nil)
		return nil, err
	}
	body := &timedBody{answer.Body, ctx, cancel, t.stallTimeout}
	answer.Body = body

	// The client also fetches the credentials of a role through this transport, without a
	// signature. An answer to HEAD has no body by which it could be judged.
	if !strings.HasPrefix(request.Header.Get("Authorization"), "AWS") || request.Method == http.MethodHead {
		return answer, nil
	}

	limit, isGenuine := int64(maxAnswerBytes), isAnswerOfS3
	if request.Method == http.MethodGet && request.URL.RawQuery == "" && answer.StatusCode == http.StatusOK {
		limit, isGenuine = sniffBytes, isObject
	}
	start, err := io.ReadAll(io.LimitReader(body, limit))
	if err == nil && !isGenuine(request, answer, start) {
		err = describeForeign(answer, start)
	}
	if err != nil {
		_ = body.Close() // the answer is of no use anyway
		return nil, err
	}
	answer.Body = readCloser{io.MultiReader(bytes.NewReader(start), body), body}
	return answer, nil
}

type readCloser struct {
	io.Reader
	io.Closer
}

// isAnswerOfS3 reports whether an answer has the proof for what the S3 client concludes from it.
// It ignores content types and most names of XML documents, because these differ between servers.
func isAnswerOfS3(request *http.Request, answer *http.Response, body []byte) bool {
	var document struct {
		XMLName               xml.Name
		Code, Bucket          string
		UploadID              string `xml:"UploadId"`
		IsTruncated           *bool
		NextContinuationToken string
	}
	isXML := xml.Unmarshal(body, &document) == nil
	isEmpty := len(bytes.TrimSpace(body)) == 0

	switch answer.StatusCode {
	case http.StatusOK, http.StatusNoContent, http.StatusPartialContent:
	case http.StatusUnauthorized, http.StatusForbidden, http.StatusNotFound, http.StatusPreconditionFailed:
		// Credentials need no permission to ask for the region. The client then guesses it, and
		// corrects a wrong guess.
		hidesRegion := answer.StatusCode == http.StatusForbidden && request.URL.Query().Has("location")
		return document.Code != "" || isMarked(answer, body) || hidesRegion
	default:
		return true // the request fails, and callers conclude nothing
	}

	switch query := request.URL.Query(); {
	case query.Has("list-type"):
		if document.IsTruncated == nil {
			return isXML && document.XMLName.Local == "ListBucketResult"
		}
		// A page that refers to itself would make the listing endless.
		return isXML && (!*document.IsTruncated || document.NextContinuationToken != query.Get("continuation-token"))
	case query.Has("location"):
		return document.XMLName.Local == "LocationConstraint" || isMarked(answer, body)
	case query.Has("uploads"):
		return document.UploadID != "" || document.Bucket != ""
	case request.Method == http.MethodPost: // it completes an upload, and can fail with the status 200
		return document.Bucket != "" || document.Code != ""
	case request.Method == http.MethodPut:
		return isEmpty && answer.Header.Get("ETag") != "" || document.Code == "" && isMarked(answer, body)
	case request.Method == http.MethodDelete:
		return isEmpty || isMarked(answer, body)
	}
	return isMarked(answer, body)
}

// isObject reports whether an answer that begins with start can be the content of an object. Such
// content is compressed or encrypted. It can have any content type, if a tool has copied it.
func isObject(_ *http.Request, answer *http.Response, start []byte) bool {
	isBinary := !strings.HasPrefix(http.DetectContentType(start), "text/")
	isEncrypted := bytes.HasPrefix(start, []byte("age-encryption.org/"))
	return isBinary || isEncrypted || answer.Header.Get("Content-Type") == objectType || isMarked(answer, start)
}

// isMarked reports whether an answer has the request ID that most S3 servers add, and is no web
// page. A web page has this ID if it is served from a bucket.
func isMarked(answer *http.Response, body []byte) bool {
	return answer.Header.Get("X-Amz-Request-Id") != "" && !strings.HasPrefix(http.DetectContentType(body), "text/html")
}

// answerError says what is wrong with an answer. It continues the words "the answer of HOST".
type answerError string

func (e answerError) Error() string { return string(e) }

// markup matches the parts of a web page that a reader does not see.
var markup = regexp.MustCompile(`(?is)<style.*?</style>|<script.*?</script>|<[^>]*>`)

// describeForeign returns the error for an answer that is not S3's. It quotes the first words.
func describeForeign(answer *http.Response, body []byte) error {
	const searchedBytes = 64 << 10
	words := bytes.Fields(markup.ReplaceAll(body[:min(len(body), searchedBytes)], []byte(" ")))
	return answerError(fmt.Sprintf(
		"is not that of an S3 server (status %d, %.80q); check the endpoint, and any proxy before the server",
		answer.StatusCode, bytes.Join(words, []byte(" "))))
}

// timedBody is the body of an answer. It cancels its request if a read takes longer than timeout.
type timedBody struct {
	io.ReadCloser
	ctx     context.Context
	cancel  context.CancelCauseFunc
	timeout time.Duration
}

// Read implements io.Reader.
func (b *timedBody) Read(p []byte) (int, error) {
	stalled := time.AfterFunc(b.timeout, func() { b.cancel(answerError(fmt.Sprint("has stalled for ", b.timeout))) })
	defer stalled.Stop()
	n, err := b.ReadCloser.Read(p)
	if err != nil && !errors.Is(err, io.EOF) && b.ctx.Err() != nil {
		err = context.Cause(b.ctx)
	}
	return n, err
}

// Close implements io.Closer.
func (b *timedBody) Close() error {
	defer b.cancel(nil)
	return b.ReadCloser.Close()
}
