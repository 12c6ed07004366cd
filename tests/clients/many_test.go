//go:build clients

package clients

import (
	"context"
	"crypto/tls"
	"flag"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/dolmen-io/dolmen/tests/harness"
)

var requests = flag.Int("requests", 100_000, "how many requests each client sends in TestManyRequests")

// manyRequestsTimeout is how long a client may take for all of them.
const manyRequestsTimeout = 10 * time.Minute

// TestManyRequests: no client loses its connection or an answer, however many requests it sends
// beside a watch, for what its library sends besides them. The log says which frames that was.
func TestManyRequests(t *testing.T) {
	programs := install(t)
	secure := harness.NewTLSFiles(t)
	for name, o := range map[string]harness.Options{
		"cleartext": {NoFsync: true},
		"TLS":       {NoFsync: true, TLS: secure.Authority.ClientConfig(nil), Args: secure.Args},
	} {
		for _, client := range []string{"grpc-go", "grpc-js", "python"} {
			t.Run(name+"/"+client, func(t *testing.T) {
				server := harness.Start(t, harness.SubjectKind(), o)
				address, watched := server.Endpoint(), (*spy)(nil)
				if o.TLS == nil {
					watched = newSpy(t, address)
					address = watched.address()
				}
				if command := programs.command(client, address); command == nil {
					require.NoError(t, askMany(t.Context(), address, o.TLS, *requests))
				} else {
					if o.TLS != nil {
						command = append(command, secure.CAFile)
					}
					require.Equal(t, []string{"many requests"},
						run(t, manyRequestsTimeout, command, "REQUESTS="+strconv.Itoa(*requests)))
				}
				if watched != nil {
					require.Empty(t, watched.closeReasons(t), "the server has ended what the client had not")
				}
				if harness.SubjectKind() == harness.Dolmen {
					require.Contains(t, metrics(t, server), "\ndolmen_transport_floods_total 0\n")
				}
			})
		}
	}
}

func metrics(t *testing.T, server *harness.Server) string {
	r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, server.URL()+"/metrics", nil)
	require.NoError(t, err)
	resp, err := server.HTTPClient().Do(r)
	require.NoError(t, err)
	defer resp.Body.Close()
	var text strings.Builder
	_, err = io.Copy(&text, resp.Body)
	require.NoError(t, err)
	return text.String()
}

// askMany is what the other clients do with REQUESTS, for grpc-go.
func askMany(ctx context.Context, address string, cfg *tls.Config, n int) error {
	ctx, cancel := context.WithTimeout(ctx, manyRequestsTimeout)
	defer cancel()
	creds := insecure.NewCredentials()
	if cfg != nil {
		creds = credentials.NewTLS(cfg)
	}
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(creds))
	if err != nil {
		return err
	}
	defer conn.Close()
	watch, err := pb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		return err
	}
	key := []byte("many")
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: key}}
	if err := watch.Send(&pb.WatchRequest{RequestUnion: create}); err != nil {
		return err
	}
	if created, err := watch.Recv(); err != nil || !created.GetCreated() {
		return fmt.Errorf("the watch was not created: %v, %w", created, err)
	}
	asking, kv := errgroup.Group{}, pb.NewKVClient(conn)
	asking.SetLimit(100)
	for i := range n {
		asking.Go(func() (err error) {
			if i%10 == 0 {
				_, err = kv.Put(ctx, &pb.PutRequest{Key: key, Value: []byte("value")})
			} else {
				_, err = kv.Range(ctx, &pb.RangeRequest{Key: key})
			}
			return err
		})
	}
	if err := asking.Wait(); err != nil {
		return err
	}
	for seen := 0; seen < (n+9)/10; {
		resp, err := watch.Recv()
		if err != nil {
			return err
		}
		seen += len(resp.GetEvents())
	}
	return nil
}
