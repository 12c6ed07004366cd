package storage

import (
	"bytes"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// FuzzAnswers: the check of an answer refuses it, or passes its body on unchanged.
func FuzzAnswers(f *testing.F) {
	requests := [][2]string{
		{http.MethodGet, "list-type=2"}, {http.MethodGet, "location"}, {http.MethodGet, ""},
		{http.MethodPost, "uploads"}, {http.MethodPost, "uploadId=1"}, {http.MethodPut, ""}, {http.MethodDelete, ""},
	}
	for i := range requests {
		f.Add(byte(i), uint16(200), []byte("<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>"))
		f.Add(byte(i), uint16(404), []byte("<Error><Code>NoSuchKey</Code></Error>"))
		f.Add(byte(i), uint16(200), []byte("<html><title>Maintenance</title></html>"))
	}

	f.Fuzz(func(t *testing.T, kind byte, status uint16, body []byte) {
		asked := requests[int(kind)%len(requests)]
		r := httptest.NewRequest(asked[0], "/bucket/object?"+asked[1], nil)
		r.Header.Set("Authorization", "AWS4-HMAC-SHA256")
		server := network(func(r *http.Request) *http.Response {
			return &http.Response{
				StatusCode: int(status), Header: http.Header{}, Request: r, Body: io.NopCloser(bytes.NewReader(body)),
			}
		})
		answer, err := checkedTransport{RoundTripper: server, stallTimeout: time.Minute}.RoundTrip(r)
		if err != nil {
			return
		}

		got, err := io.ReadAll(answer.Body)
		require.NoError(t, err)
		require.NoError(t, answer.Body.Close())
		require.Equal(t, string(body), string(got))
	})
}
