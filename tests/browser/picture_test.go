//go:build browser && picture

package browser

import (
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
)

var (
	pictureFile = flag.String("picture", "../../docs/console/overview.png", "file for the picture of the overview")
	// With the start, the default nearly fills charts of five minutes.
	pictureLoad = flag.Duration("picture-load", 270*time.Second, "how long clients use the cluster before the picture")
)

// shopService is a program that reads and writes the keys below one prefix.
type shopService struct {
	prefix     string
	keys       int
	valueBytes int
	clients    int
	writeShare float64 // of its requests
}

// shopRate is the average number of requests that each client sends in a second.
const shopRate = 50

// TestPicture takes the README's picture of the overview. The members sync their logs and have the
// default timeouts, so the picture shows the real latency of this machine.
func TestPicture(t *testing.T) {
	cluster := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{
		Options: harness.Options{Args: []string{
			"--initial-cluster-token=shop", "--backup-to=file://" + t.TempDir(), "--prefix-limits=/orders/=256MiB",
		}},
		Heartbeat: 100 * time.Millisecond, Election: time.Second,
	})
	client, err := clientv3.New(clientv3.Config{Endpoints: cluster.Endpoints()})
	require.NoError(t, err)
	defer client.Close()

	// The start of Chromium takes much CPU time, so it precedes the load.
	b := startBrowser(t, harness.StartConsole(t, cluster.Members[0].Endpoint()))
	b.do(chromedp.EmulateViewport(1060, 785)) // ends below the prefixes
	b.chooseScheme("light")
	b.see("#overview h1", "Healthy")

	var clients sync.WaitGroup
	for _, service := range []shopService{
		{prefix: "/orders/", keys: 50_000, valueBytes: 2000, clients: 8, writeShare: 0.25},
		{prefix: "/sessions/", keys: 8000, valueBytes: 600, clients: 8, writeShare: 0.25},
		{prefix: "/config/", keys: 300, valueBytes: 4000, clients: 4, writeShare: 0.02},
	} {
		for range service.clients {
			clients.Go(func() {
				if err := service.sendRequests(t, client); err != nil {
					t.Error(err)
				}
			})
		}
	}
	clients.Wait()
	require.False(t, t.Failed(), "the picture must show a cluster that serves all requests")

	b.open("")
	b.see("#overview h1", "Healthy")
	b.count(".chart", 3)
	image, err := chromedp.Run(b.ctx, chromedp.CaptureScreenshot())
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(*pictureFile, image, 0o644))
}

// sendRequests acts as one client of the service for the time of -picture-load. It pauses at
// random, and its rate slowly rises and falls.
func (s shopService) sendRequests(t *testing.T, client *clientv3.Client) error {
	value := strings.Repeat("x", s.valueBytes)
	due := time.NewTimer(0)
	defer due.Stop()

	for began := time.Now(); time.Since(began) < *pictureLoad; <-due.C {
		rate := shopRate * (1 + 0.2*math.Sin(time.Since(began).Seconds()/30))
		due.Reset(time.Duration(rand.ExpFloat64() / rate * float64(time.Second)))

		key := fmt.Sprintf("%s%05d", s.prefix, rand.IntN(s.keys))
		request := clientv3.OpGet(key)
		if rand.Float64() < s.writeShare {
			request = clientv3.OpPut(key, value)
		}
		if _, err := client.Do(t.Context(), request); err != nil {
			return fmt.Errorf("request for %s: %w", key, err)
		}
	}
	return nil
}
