package storage

import (
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// recordingTransport takes the place of the network. It says that each bucket is in a region.
type recordingTransport struct {
	region string
	last   *http.Request
}

func (r *recordingTransport) RoundTrip(request *http.Request) (*http.Response, error) {
	r.last = request
	response := &http.Response{StatusCode: http.StatusNoContent, Body: http.NoBody, Request: request}
	if request.URL.Query().Has("location") {
		response.StatusCode = http.StatusOK
		response.Body = io.NopCloser(strings.NewReader("<LocationConstraint>" + r.region + "</LocationConstraint>"))
	}
	return response, nil
}

// TestRegionHost: a request goes to the region of its bucket, also if the S3 client does not know
// it.
func TestRegionHost(t *testing.T) {
	setCredentials(t, "id", "key")
	const unknown = "ap-southeast-6"
	for _, c := range []struct{ bucket, region, endpoint, want string }{
		{"bucket", unknown, "", "bucket.s3.dualstack.ap-southeast-6.amazonaws.com"},
		{"bucket", "", "", "bucket.s3.dualstack.ap-southeast-6.amazonaws.com"},
		{"bucket", "", "https://s3.ap-southeast-6.amazonaws.com", "bucket.s3.dualstack.ap-southeast-6.amazonaws.com"},
		{"with.dots", unknown, "", "s3.dualstack.ap-southeast-6.amazonaws.com"},
		{"bucket", "cn-south-9", "", "bucket.s3.dualstack.cn-south-9.amazonaws.com.cn"},
		{"bucket", "eusc-de-east-1", "", "bucket.s3.dualstack.eusc-de-east-1.amazonaws.eu"},
		{"bucket", "us-east-1", "", "bucket.s3.dualstack.us-east-1.amazonaws.com"},
		{"bucket", "eu-west-1", "", "bucket.s3.dualstack.eu-west-1.amazonaws.com"},
		{"bucket", unknown, "https://minio.example", "minio.example"},
	} {
		network := &recordingTransport{region: unknown}
		b, err := openBucket("s3://"+c.bucket, Options{Region: c.region, Endpoint: c.endpoint, transport: network})
		require.NoError(t, err)
		require.NoError(t, b.Remove(t.Context(), "object"))
		require.Equal(t, c.want, network.last.URL.Host)
		require.Contains(t, []string{"", c.want}, network.last.Host)
		require.Len(t, network.last.Header.Values("Authorization"), 1)
		require.NotContains(t, network.last.Header.Get("Authorization"), "authorization", "the old signature is signed")
	}
}
