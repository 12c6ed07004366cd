// The program returns the data directory in its argument to etcd.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/dolmen-io/dolmen/etcd/embed"
)

func main() {
	done, err := embed.MigrateBack(context.Background(), os.Args[1], "")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("needs etcd", done.NeededVersion)
}
