package peers

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptrace"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/member/forwarding"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// forwardPath is the path at which a member executes the call of another member's client. The
	// bodies are the gRPC messages.
	forwardPath = "/dolmen/forward"

	// callHeader has the other fields of the call or of its result, as JSON in base64.
	callHeader = "X-Dolmen-Call"

	// statusNotBegun is the HTTP status for a call that the member has not begun to execute.
	statusNotBegun = http.StatusMisdirectedRequest

	// statusRefused is statusNotBegun for a request.SettingError, which is in the body.
	statusRefused = http.StatusForbidden
)

const errClearText request.SettingError = "a password that has arrived with TLS is not forwarded without it; " +
	"give the members https peer URLs"

// Forward makes the member m execute a call. It calls reserve with the size of the response before
// it reads the response. The error matches request.ErrNotForwarded if the call has certainly not
// begun.
//
// Only ctx limits the duration. With call.MayWait, the call also fails if its connection goes
// silent. With call.IsSecret, it is sent only over TLS or a Unix socket.
func (c *Client) Forward(
	ctx context.Context, m membership.Member, call *request.ForwardedCall, reserve func(bytes int64) error,
) (request.ForwardedResult, error) {
	// Try the next URL only if the call has not begun. notBegun is the error to return if no URL
	// accepts the call. A request.SettingError replaces the general error, because it names the
	// reason.
	notBegun := request.ErrNotForwarded
	for _, url := range m.PeerURLs {
		isConfidential := strings.HasPrefix(url, "https:") || strings.HasPrefix(url, "unix")
		if call.IsSecret && !isConfidential {
			notBegun = errClearText
			continue
		}

		res, err := c.forwardToURL(ctx, url, call, reserve)
		if !errors.Is(err, request.ErrNotForwarded) {
			return res, err
		}
		if refusal, ok := errors.AsType[request.SettingError](err); ok {
			notBegun = refusal
		}
		c.lg.Debug("could not forward a request", zap.String("url", url), zap.Error(err))
	}
	return request.ForwardedResult{}, notBegun
}

// forwardToURL sends a call to one peer URL of a member, and returns its result. It calls reserve
// with the size of the response before it reads it. The error matches request.ErrNotForwarded only
// if the call has certainly not begun. Every request.SettingError matches that error.
func (c *Client) forwardToURL(
	ctx context.Context, url string, call *request.ForwardedCall, reserve func(bytes int64) error,
) (result request.ForwardedResult, err error) {
	// The call has certainly not begun as long as the request has no connection.
	var connected atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GotConn: func(httptrace.GotConnInfo) { connected.Store(true) },
	})

	target := encodeSocketPath(url) + forwardPath
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, target, bytes.NewReader(call.Message))
	if err != nil {
		return result, fmt.Errorf("%w: %w", request.ErrNotForwarded, err)
	}
	req.Header.Set(ClusterHeader, types.ID(c.clusterID).String())
	setCallHeader(req.Header, call)
	if call.MayWait {
		var stop func()
		req, stop = withHeartbeats(req)
		defer stop()
	}

	// Do cannot make the call run twice: net/http retries a POST only if it has written nothing of
	// the request.
	res, err := c.http.Do(req)
	switch {
	case err != nil && !connected.Load():
		return result, fmt.Errorf("%w: %w", request.ErrNotForwarded, err)
	case err != nil:
		return result, fmt.Errorf("forward a request: %w", err)
	}
	defer func() { _ = res.Body.Close() }()

	if err := notBegunError(res); err != nil {
		return result, err
	}

	// The body is result.Message, whose length must be known in advance to reserve memory for it.
	// readCallHeader fills the other fields of result.
	isOKWithLength := res.StatusCode == http.StatusOK && res.ContentLength >= 0
	if !isOKWithLength || readCallHeader(res.Header, &result) != nil {
		return result, fmt.Errorf("forward a request: %s answers %d without a result", url, res.StatusCode)
	}

	if err := reserve(res.ContentLength); err != nil {
		return result, err
	}
	result.Message = make([]byte, res.ContentLength)
	if _, err := io.ReadFull(res.Body, result.Message); err != nil {
		return result, fmt.Errorf("read the answer of %s: %w", url, err)
	}
	return result, nil
}

// notBegunError returns an error that matches request.ErrNotForwarded if the status of a response
// says that the call has not begun, and otherwise nil. The body gives the reason, which is only
// logged, so an error in reading the body does not matter.
func notBegunError(res *http.Response) error {
	const maxReasonBytes = 1 << 10
	switch res.StatusCode {
	case statusRefused:
		reason, _ := io.ReadAll(io.LimitReader(res.Body, maxReasonBytes))
		return request.SettingError(bytes.TrimSpace(reason))
	case statusNotBegun, http.StatusNotFound, http.StatusPreconditionFailed:
		// 404 comes from a member that lacks forwardPath, and 412 from a member of another cluster.
		reason, _ := io.ReadAll(io.LimitReader(res.Body, maxReasonBytes))
		return fmt.Errorf("%w: %s", request.ErrNotForwarded, reason)
	}
	return nil
}

func setCallHeader(h http.Header, fields any) {
	text, _ := json.Marshal(fields) // it has only strings and numbers
	h.Set(callHeader, base64.StdEncoding.EncodeToString(text))
}

func readCallHeader(h http.Header, fields any) error {
	text, err := base64.StdEncoding.DecodeString(h.Get(callHeader))
	if err != nil {
		return err
	}
	return json.Unmarshal(text, fields)
}

// ForwardingConfig has the functions of this member that execute forwarded calls.
type ForwardingConfig struct {
	ClusterID uint64
	Logger    *zap.Logger

	// Progress returns the answer for a member. isVerified is as for Execute.
	Progress func(isVerified bool) forwarding.Progress

	// Digests returns the digests that travel with the progress.
	Digests func() Digests

	// MaxMessageBytes returns the size of the largest request.
	MaxMessageBytes func() int

	// Execute executes a call and passes its result to respond. It returns an error instead if it
	// does not begin the call. isVerified says that the sender has a certificate of the cluster's
	// CA.
	Execute func(
		ctx context.Context, call *request.ForwardedCall, isVerified bool, respond func(request.ForwardedResult),
	) error
}

// RegisterForwarding registers the handlers for Client.Progress and Client.Forward.
func RegisterForwarding(handle func(pattern string, h http.Handler), c ForwardingConfig) {
	handle("GET "+progressPath, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set(ClusterHeader, types.ID(c.ClusterID).String())
		answer := progressAnswer{Progress: c.Progress(isVerified(r)), Digests: c.Digests(), Now: time.Now()}
		handler{HandlerConfig{Logger: c.Logger}}.writeJSON(w, answer)
	}))
	handle("POST "+forwardPath, http.HandlerFunc(c.serveCall))
}

// serveCall answers the request of Client.Forward. It executes the call and writes its result, or
// refuses the call before it begins. While a call that may wait runs, serveCall answers its
// heartbeats, and cancels the call if they stop.
func (c ForwardingConfig) serveCall(w http.ResponseWriter, r *http.Request) {
	call, err := c.readCall(w, r)
	if err != nil {
		refuseCall(w, err)
		return
	}

	ctx, endHeartbeats := r.Context(), func() {}
	if call.MayWait {
		echo := startEcho(w, r)
		defer echo.finish()
		ctx, endHeartbeats = echo.ctx, echo.mute
	}

	// Log a panic here, because the HTTP server of the peer port discards its own log. Then panic
	// again with ErrAbortHandler, which makes net/http abort the response.
	defer func() {
		if p := recover(); p != nil {
			c.Logger.Error("a request failed because its handler panicked; the member continues, please report this",
				zap.String("method", call.Method), zap.Any("panic", p), zap.Stack("stack"))
			panic(http.ErrAbortHandler)
		}
	}()

	// The answers to heartbeats write to w too, so they must end before the response begins.
	err = c.Execute(ctx, call, isVerified(r), func(res request.ForwardedResult) {
		endHeartbeats()
		setCallHeader(w.Header(), res)
		w.Header().Set("Content-Type", protobufType)
		w.Header().Set("Content-Length", strconv.Itoa(len(res.Message)))
		_, _ = w.Write(res.Message) // the caller may be gone
	})
	if err != nil {
		endHeartbeats()
		refuseCall(w, err)
	}
}

// refuseCall tells the sender that its call has not begun, and why.
func refuseCall(w http.ResponseWriter, reason error) {
	status := statusNotBegun
	if _, lasts := errors.AsType[request.SettingError](reason); lasts {
		status = statusRefused
	}
	// The length lets the sender read the whole response while it still sends heartbeats.
	w.Header().Set("Content-Length", strconv.Itoa(len(reason.Error())))
	w.WriteHeader(status)
	_, _ = io.WriteString(w, reason.Error()) // the caller may be gone
}

// readCall returns the call in a request, or an error if this member must not execute it. It reads
// only the message, and leaves later heartbeats in the body for startEcho.
func (c ForwardingConfig) readCall(w http.ResponseWriter, r *http.Request) (call *request.ForwardedCall, err error) {
	call = &request.ForwardedCall{}
	body := r.Body

	// Only a call that may wait has lengthHeader. Its body continues with heartbeats after that
	// many bytes (see withHeartbeats). Without the header, ParseInt fails, and the whole body is
	// the message.
	if length, err := strconv.ParseInt(r.Header.Get(lengthHeader), 10, 64); err == nil {
		call.MayWait, body = true, io.NopCloser(io.LimitReader(body, length))
	}

	// Read the message before any check that can refuse the call. net/http may close the connection
	// if a handler responds without reading the body. The sender could then miss the refusal, and
	// would not know that the call has not begun.
	if call.Message, err = io.ReadAll(http.MaxBytesReader(w, body, int64(c.MaxMessageBytes()))); err != nil {
		return nil, fmt.Errorf("read a forwarded request: %w", err)
	}
	if err := readCallHeader(r.Header, call); err != nil {
		return nil, fmt.Errorf("read the header %s: %w", callHeader, err)
	}

	if r.Header.Get(ClusterHeader) != types.ID(c.ClusterID).String() {
		return nil, errors.New("the request does not name the cluster of this member")
	}
	switch p := c.Progress(isVerified(r)); {
	case p.Refusal != "":
		return nil, p.Refusal
	case !p.CanServe:
		return nil, errors.New("this member cannot serve requests now")
	}
	return call, nil
}
