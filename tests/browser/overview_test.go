//go:build browser

package browser

import (
	"context"
	"flag"
	"fmt"
	"math"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
)

var load = flag.Duration("load", 25*time.Second, "how long clients use the cluster before the first overview is shot")

// TestOverview watches one tab while a cluster fills its quota and loses its members.
func TestOverview(t *testing.T) {
	cluster := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{
		Options: harness.Options{NoFsync: true, Args: []string{
			"--initial-cluster-token=shop", "--quota-backend-bytes=32000000", "--backup-to=file://" + t.TempDir(),
			"--prefix-limits=/orders/=8MiB",
		}},
		Heartbeat: 100 * time.Millisecond, Election: 2 * time.Second,
	})
	c, err := clientv3.New(clientv3.Config{Endpoints: cluster.Endpoints()[:1]})
	require.NoError(t, err)
	defer c.Close()
	w := &walk{client: c, browser: startBrowser(t, harness.StartConsole(t, cluster.Members[0].Endpoint()))}
	w.see("#overview h1", "")
	for i := range 100 {
		w.put(fmt.Sprintf("/orders/%05d", i), "")
	}

	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var clients sync.WaitGroup
	clients.Go(func() { useCluster(ctx, c) })
	time.Sleep(*load)
	w.count(".chart", 3)
	w.seeHealth("healthy", "Healthy")
	stop()
	clients.Wait()

	cluster.Members[2].Kill()
	w.seeHealth("member-down", "1 of 3 members down")
	w.open("cluster")
	w.see(".member.critical", "no answer")
	w.see(".tolerance.warning", "Failure tolerance: 0.")
	w.shoot("cluster-member-down")
	w.seeOnPhone("cluster-member-down")
	w.open("overview")

	// The page is older than the outage, and loads a folder in place.
	w.open("keys?prefix=/")
	w.count(".stale", 0)
	cluster.Members[1].Kill()
	w.focus("summary a", "orders/")
	w.keys(kb.ArrowRight)
	w.see(".stale", "Possibly stale")
	w.count(".tree .key", 100)
	w.shoot("stale")
	w.back()
	w.seeHealth("no-majority", "No majority")

	cluster.StartNoWait(1)
	cluster.StartNoWait(2)
	w.see("#overview h1", "Healthy")
	require.Eventually(t, func() bool {
		_, err := c.Put(t.Context(), fmt.Sprint("/uploads/", time.Now().UnixNano()), strings.Repeat("a", 1e6))
		return err != nil && strings.Contains(err.Error(), "space exceeded")
	}, time.Minute, time.Millisecond)
	w.seeHealth("full", "Quota is full")

	w.proxy.isCut.Store(true)
	w.await(`!document.querySelector('#unreached').hidden && document.title === 'Connection lost'`)
	w.shoot("unreached")
	w.proxy.isCut.Store(false)
	w.count("#unreached", 0)
	for _, m := range cluster.Members {
		m.Kill()
	}
	w.seeHealth("lost", "No member answers")
}

// useCluster sends requests at a rate that rises and falls, so that the charts have lines.
func useCluster(ctx context.Context, c *clientv3.Client) {
	var clients sync.WaitGroup
	for i, folder := range []string{"/orders/", "/sessions/", "/config/"} {
		clients.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				key := fmt.Sprintf("%s%05d", folder, n)
				if n%4 == 0 {
					c.Put(ctx, key, strings.Repeat("x", 6000>>i))
				} else {
					c.Get(ctx, key)
				}
				time.Sleep(time.Duration(float64(time.Millisecond) * (90 + 35*math.Sin(float64(n)/250))))
			}
		})
	}
	clients.Wait()
}

// seeHealth waits until the page has renewed itself with a headline. It then looks at the page in
// both schemes, wide and at the width of a phone.
func (w *walk) seeHealth(name, headline string) {
	w.t.Helper()
	w.see("#overview h1", headline)
	w.await(`document.title.startsWith(%q) && /^Updated \d+ s ago$/.test(document.querySelector('#age').textContent)`,
		headline)
	for _, size := range []struct {
		name          string
		width, height int64
	}{{"phone", 390, 844}, {"wide", 1060, 820}} {
		w.do(chromedp.EmulateViewport(size.width, size.height))
		for _, scheme := range []string{"dark", "light"} {
			w.chooseScheme(scheme)
			w.await(`document.documentElement.scrollWidth <= innerWidth`)
			w.shoot(name + "-" + size.name + "-" + scheme)
		}
	}
}

// seeOnPhone checks that the page fits the width of a phone.
func (w *walk) seeOnPhone(name string) {
	w.t.Helper()
	w.do(chromedp.EmulateViewport(390, 844))
	w.await(`document.documentElement.scrollWidth <= innerWidth`)
	w.shoot(name + "-phone")
	w.do(chromedp.EmulateViewport(1060, 620))
}

// TestOverviewOfStandby: the four cards of a site leave none alone in its row.
func TestOverviewOfStandby(t *testing.T) {
	source := harness.StartCluster(t, harness.Dolmen, 1, harness.ClusterOptions{
		Options: harness.Options{Args: []string{"--prefix-limits=/orders/=8MiB"}},
	})
	standby := harness.StartCluster(t, harness.Dolmen, 1, harness.ClusterOptions{
		Options: harness.Options{Args: []string{"--standby-of=" + source.Endpoints()[0]}},
	})
	w := &walk{browser: startBrowser(t, harness.StartConsole(t, standby.Members[0].Endpoint()))}
	w.see(".findings", "--prefix-limits is not set at the standby")
	w.seeHealth("standby", "Needs attention")
	w.await(`document.body.innerText.split('would make clients fail').length === 2`)
	w.await(`new Set([...document.querySelectorAll('.four > .card')].slice(2).map(c => c.offsetTop)).size === 1`)
}
