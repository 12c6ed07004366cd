package v3client_test

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/dolmen-io/dolmen/etcd/embed"
	"github.com/dolmen-io/dolmen/etcd/v3client"
)

func Example() {
	ctx := context.Background()
	dir, err := os.MkdirTemp("", "dolmen")
	if err != nil {
		log.Fatal(err)
	}
	defer os.RemoveAll(dir)

	cfg := embed.NewConfig()
	cfg.Dir, cfg.LogLevel = dir, "error"
	cfg.ListenClientUrls, cfg.ListenPeerUrls = nil, nil // no sockets
	e, err := embed.StartEtcd(cfg)
	if err != nil {
		log.Fatal(err)
	}
	<-e.Server.ReadyNotify()
	put, err := v3client.New(e.Server).Put(ctx, "greeting", "hello")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("revision", put.Header.Revision)

	e.Close()
	if _, err := embed.MigrateBack(ctx, cfg.Dir, cfg.WalDir); err != nil {
		log.Fatal(err)
	}
	// Output: revision 2
}
