package standby

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	// defaultQuota is that of etcd without --quota-backend-bytes.
	defaultQuota = 2 << 30
	// minGuessedRoom lets the copy of a small and quiet etcd succeed without its quota.
	minGuessedRoom = 4 << 20
	// maxPageBytes limits etcd's metrics, and maxTextBytes the other answers except a snapshot.
	maxPageBytes, maxTextBytes = 16 << 20, 4 << 10
)

// enforcesDeadline reports whether etcd ends a gRPC stream at its deadline even while it waits to
// send. It does not if HTTPS may share the port, or in releases with gRPC 1.71 or earlier.
func enforcesDeadline(version string, hasTLS bool) bool {
	var minor, patch int
	if _, err := fmt.Sscanf(version, "3.%d.%d", &minor, &patch); err != nil || hasTLS {
		return false
	}
	return minor >= 7 || minor == 6 && patch >= 9 || minor == 5 && patch >= 30
}

// errOnlyGRPC is the error for a port that closes a connection without HTTP/2.
var errOnlyGRPC = errors.New("the port serves no HTTP, as with --listen-client-http-urls")

// gateway asks an etcd member over HTTP. The JSON gateway is a gRPC client within etcd's process,
// and so ends a call at its deadline in any case. It costs etcd several times the CPU time of gRPC.
type gateway struct {
	url, token string
	transport  *http.Transport
}

// newGateway returns a gateway with the link's current token. The caller must close it.
func (l *link) newGateway() *gateway {
	// With one connection, a load balancer passes all requests to the same member.
	transport := &http.Transport{TLSClientConfig: l.TLS.Clone(), MaxConnsPerHost: 1, DisableCompression: true}
	return &gateway{url: l.URL, token: l.Token(), transport: transport}
}

func (g *gateway) close() { g.transport.CloseIdleConnections() }

// send returns the body of a successful response, which ends with ctx. It follows no redirect.
func (g *gateway) send(ctx context.Context, method, path, body string) (io.ReadCloser, error) {
	req, err := http.NewRequestWithContext(ctx, method, g.url+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	if g.token != "" {
		req.Header.Set("Authorization", g.token)
	}
	if end, hasEnd := ctx.Deadline(); hasEnd { // the header allows eight digits
		req.Header.Set("Grpc-Timeout", fmt.Sprint(min(time.Until(end).Milliseconds()+1, 99_999_999), "m"))
	}

	resp, err := g.transport.RoundTrip(req)
	if errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) {
		return nil, fmt.Errorf("%w: %w", errOnlyGRPC, err)
	}
	if err != nil {
		return nil, err
	}
	if resp.StatusCode != http.StatusOK {
		text, _ := io.ReadAll(io.LimitReader(resp.Body, maxTextBytes)) // the status says enough
		_ = resp.Body.Close()
		return nil, fmt.Errorf("%s%s: %s: %s", g.url, path, resp.Status, strings.TrimSpace(string(text)))
	}
	return resp.Body, nil
}

// check returns an error unless the gateway works, and is of a cluster. Its member has all
// acknowledged changes afterwards.
func (g *gateway) check(ctx context.Context, cluster uint64) error {
	ctx, cancel := context.WithTimeout(ctx, 2*requestTimeout)
	defer cancel()

	body, err := g.send(ctx, http.MethodPost, "/v3/kv/range", `{"key":"AA==","count_only":true}`)
	if err != nil {
		return err
	}
	text, err := io.ReadAll(io.LimitReader(body, maxTextBytes))
	var answer struct {
		Header struct {
			Cluster uint64 `json:"cluster_id,string"`
		}
	}
	if err = errors.Join(err, body.Close(), json.Unmarshal(text, &answer)); err != nil {
		return fmt.Errorf("%s: %w", g.url, err)
	}
	if answer.Header.Cluster != cluster {
		return fmt.Errorf("%s leads to cluster %x", g.url, answer.Header.Cluster)
	}
	return nil
}

// openSnapshot begins a snapshot, which etcd ends by itself at the deadline of ctx. The caller must
// cancel ctx in the end.
func (g *gateway) openSnapshot(ctx context.Context) (snapshotStream, error) {
	body, err := g.send(ctx, http.MethodPost, "/v3/maintenance/snapshot", "{}")
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { _ = body.Close() })

	parts := json.NewDecoder(body)
	return func() (*pb.SnapshotResponse, error) {
		var part struct {
			Result struct {
				Remaining uint64 `json:"remaining_bytes,string"`
				Blob      []byte
			}
			Error *struct{ Message string }
		}
		if err := parts.Decode(&part); err != nil {
			return nil, err
		}
		if part.Error != nil {
			return nil, errors.New(part.Error.Message)
		}
		return &pb.SnapshotResponse{RemainingBytes: part.Result.Remaining, Blob: part.Result.Blob}, nil
	}, nil
}

// readQuota returns the quota from the metrics of an etcd whose status lacks it, or 0.
func (l *link) readQuota(ctx context.Context) int64 {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	g := l.newGateway()
	defer g.close()

	if body, err := g.send(ctx, http.MethodGet, "/metrics", ""); err == nil {
		defer func() { _ = body.Close() }() // it is only read
		for lines := bufio.NewScanner(io.LimitReader(body, maxPageBytes)); lines.Scan(); {
			value, isQuota := strings.CutPrefix(lines.Text(), "etcd_server_quota_backend_bytes ")
			if quota, err := strconv.ParseFloat(value, 64); isQuota && err == nil && quota != 0 {
				return int64(quota)
			}
		}
	}
	return 0
}

// assumeQuota returns u with a quota, for an etcd that reveals none. own is the standby's flag,
// which the operator sets to etcd's value. Without that, the file may grow only a little beyond its
// data. Its size is no base for that, because each download would raise it.
func assumeQuota(u usage, own int64) usage {
	switch {
	case !strings.HasPrefix(u.version, "3.5."): // early releases of 3.6 hide only the default
		u.quota = defaultQuota
	case own != 0:
		u.quota = own
	default:
		u.quota, u.isGuessed = max(u.size, u.inUse+max(u.inUse/4, minGuessedRoom)), true
	}
	return u
}
