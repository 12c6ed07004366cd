package proxy

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/pkg/v3/debugutil"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

const (
	// healthTimeout and watchTimeout limit the read and the watch of a health check; they are
	// etcd's figures. metricsTimeout limits the wait for a member's metrics.
	healthTimeout  = time.Second
	watchTimeout   = 3 * time.Second
	metricsTimeout = 5 * time.Second
	// healthKey is the key that health checks read and watch, as in etcd.
	healthKey = "a"
)

// httpHandler returns the handler of HTTP requests, which has the paths of etcd's proxy.
func (g *GRPCProxy) httpHandler(withPprof bool) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("/metrics", g.memberMetrics)
	mux.Handle("/proxy/metrics", promhttp.HandlerFor(g.registry, promhttp.HandlerOpts{}))
	mux.HandleFunc("/health", serveHealth(g.checkReadable))
	mux.HandleFunc("/proxy/health", serveHealth(func(ctx context.Context) error {
		return errors.Join(g.checkReadable(ctx), g.checkWatchable(ctx))
	}))
	if withPprof {
		for path, h := range debugutil.PProfHandlers() {
			mux.Handle(path, h)
		}
	}
	return mux
}

// serveHealth returns a handler that responds with the result of a check in etcd's format.
func serveHealth(check func(context.Context) error) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet {
			w.Header().Set("Allow", http.MethodGet)
			http.Error(w, "Method Not Allowed", http.StatusMethodNotAllowed)
			return
		}

		verdict := struct {
			Health string `json:"health"`
			Reason string `json:"reason"`
		}{Health: "true"}
		err := check(r.Context())
		if err != nil {
			verdict.Health, verdict.Reason = "false", err.Error()
		}

		body, _ := json.Marshal(verdict) // two strings can always be encoded
		if err != nil {
			http.Error(w, string(body), http.StatusServiceUnavailable)
			return
		}
		_, _ = w.Write(body) // an error means that the client has gone
	}
}

// checkReadable returns an error unless a member responds to a linearizable read. A refusal for
// lack of a user counts as a response, since health checks do not log in.
func (g *GRPCProxy) checkReadable(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, healthTimeout)
	defer cancel()
	_, err := g.client.Get(ctx, healthKey)
	if err == nil || rpcerr.IsDenied(err) {
		return nil
	}
	return fmt.Errorf("GET ERROR:%w", err)
}

// checkWatchable returns an error unless a member responds to a watch request, if only with a
// refusal. Each check has a stream of its own, because etcd's client may stop serving a stream on
// which several watches were refused.
func (g *GRPCProxy) checkWatchable(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, watchTimeout)
	defer cancel()
	err := g.requestWatch(ctx)
	switch {
	case ctx.Err() != nil:
		return errors.New("WATCH TIMEOUT")
	case err != nil:
		return fmt.Errorf("WATCH ERROR:%w", rpctypes.Error(err))
	}
	return nil
}

// requestWatch opens a stream, requests a watch of healthKey, and waits for the first response. The
// stream ends with ctx.
func (g *GRPCProxy) requestWatch(ctx context.Context) error {
	stream, err := pb.NewWatchClient(g.client.ActiveConnection()).Watch(ctx)
	if err != nil {
		return err
	}
	if err := stream.Send(&pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{
			Key: []byte(g.cfg.Namespace + healthKey)}},
	}); err != nil {
		return err
	}
	_, err = stream.Recv()
	return err
}

// memberMetrics responds with the metrics of the first member that returns them.
func (g *GRPCProxy) memberMetrics(w http.ResponseWriter, r *http.Request) {
	for _, endpoint := range g.client.Endpoints() {
		// Each member has its own timeout, so that a silent one leaves time for the next.
		ctx, cancel := context.WithTimeout(r.Context(), metricsTimeout)
		body, err := g.fetchURL(ctx, g.webURL(endpoint)+"/metrics")
		cancel()
		if err != nil {
			continue
		}
		w.Header().Set("Content-Type", "text/plain; version=0.0.4")
		_, _ = w.Write(body) // an error means that the client has gone
		return
	}
	http.Error(w, "no member answers with its metrics", http.StatusBadGateway)
}

// webURL returns the URL of a member for HTTP requests. An endpoint without a scheme uses TLS if
// gRPC calls do.
func (g *GRPCProxy) webURL(endpoint string) string {
	switch {
	case strings.Contains(endpoint, "://"):
		return strings.TrimSuffix(endpoint, "/")
	case g.cfg.Members.TLS != nil:
		return "https://" + endpoint
	}
	return "http://" + endpoint
}

// fetchURL requests a URL and returns the body of the response. Any status but 200 is an error.
func (g *GRPCProxy) fetchURL(ctx context.Context, url string) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, http.NoBody)
	if err != nil {
		return nil, err
	}
	resp, err := g.web.Do(req)
	if err != nil {
		return nil, err
	}
	defer func() { _ = resp.Body.Close() }()
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s answers %s", url, resp.Status)
	}
	return io.ReadAll(resp.Body)
}
