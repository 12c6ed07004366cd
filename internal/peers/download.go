package peers

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

const (
	// downloadSilence is how long a download may go without data. The sender's disk may be busy.
	downloadSilence = time.Minute
	// maxRefusalBytes limits how much is read of the response to a refused download.
	maxRefusalBytes = 1 << 10
)

// Download passes the body at a path of a peer URL to read. The body may have any size, so the
// client's timeout does not apply. Reads fail if the peer goes silent.
func (c *Client) Download(ctx context.Context, url, path string, read func(io.Reader) error) error {
	return c.download(ctx, url, get(path), read)
}

// DownloadWith is Download with a request in JSON.
func (c *Client) DownloadWith(ctx context.Context, url, path string, request any, read func(io.Reader) error) error {
	body, err := json.Marshal(request)
	if err != nil {
		return err
	}
	return c.download(ctx, url, post(path, "", body), read)
}

func (c *Client) download(ctx context.Context, url string, q peerRequest, read func(io.Reader) error) error {
	req, err := http.NewRequestWithContext(ctx, q.method, encodeSocketPath(url)+q.path, bytes.NewReader(q.body))
	if err != nil {
		return fmt.Errorf("ask another member: %w", err)
	}
	res, err := newPool(c.dialer, poolConfig{
		dialTimeout: minDialTimeout,
		limits:      deadline.Limits{Read: downloadSilence, Write: downloadSilence},
		singleUse:   true,
	}).RoundTrip(req)
	if err != nil {
		return fmt.Errorf("ask another member: %w", err)
	}
	defer func() { _ = res.Body.Close() }() // it was only read

	if res.StatusCode != http.StatusOK {
		text, _ := io.ReadAll(io.LimitReader(res.Body, maxRefusalBytes)) // the status suffices
		return response{status: res.StatusCode, body: text}.statusError()
	}
	return read(res.Body)
}
