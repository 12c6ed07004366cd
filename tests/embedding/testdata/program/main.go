// The program embeds etcd. Its arguments are the data directory and the number of earlier runs. It
// checks the data of those runs, adds its own, and prints the IDs of its member and cluster.
package main

import (
	"context"
	"fmt"
	"log"
	"net/url"
	"os"
	"strconv"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3client"
)

const keys = 100

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	cfg := embed.NewConfig()
	cfg.Dir = os.Args[1]
	anyPort := []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	cfg.ListenClientUrls, cfg.AdvertiseClientUrls = anyPort, anyPort
	cfg.ListenPeerUrls, cfg.AdvertisePeerUrls = anyPort, anyPort
	cfg.InitialCluster = cfg.InitialClusterFromName(cfg.Name)
	e := must(embed.StartEtcd(cfg))
	defer e.Close()
	select {
	case <-e.Server.ReadyNotify():
	case <-ctx.Done():
		log.Fatal("the member is not ready")
	}

	c := v3client.New(e.Server)
	earlier := must(strconv.Atoi(os.Args[2]))
	for run := range earlier {
		check(ctx, c, run)
	}
	write(ctx, c, earlier)
	fmt.Println(e.Server.MemberID(), e.Server.Cluster().ID())
}

// write overwrites all keys with a new lease, and adds a user.
func write(ctx context.Context, c *clientv3.Client, run int) {
	lease := must(c.Grant(ctx, 3600))
	for i := range keys {
		must(c.Put(ctx, fmt.Sprintf("key/%03d", i), fmt.Sprint(run, i), clientv3.WithLease(lease.ID)))
	}
	must(c.UserAdd(ctx, fmt.Sprint("user", run), "password"))
}

// check reads the keys at the last revision of a run, its lease and its user.
func check(ctx context.Context, c *clientv3.Client, run int) {
	got := must(c.Get(ctx, "key/", clientv3.WithPrefix(), clientv3.WithRev(int64(1+(run+1)*keys)))).Kvs
	if len(got) != keys {
		log.Fatalf("run %d has left %d keys", run, len(got))
	}
	for i, kv := range got {
		if string(kv.Value) != fmt.Sprint(run, i) || kv.ModRevision != int64(2+run*keys+i) {
			log.Fatalf("run %d has left %v", run, kv)
		}
	}
	if must(c.TimeToLive(ctx, clientv3.LeaseID(got[0].Lease))).TTL <= 0 {
		log.Fatalf("the lease of run %d is gone", run)
	}
	must(c.UserGet(ctx, fmt.Sprint("user", run)))
}

func must[T any](v T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return v
}
