package console

import (
	"context"
	"net/http"
	"regexp"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Cluster is a connection to a cluster with the rights of one user.
type Cluster interface {
	API() *clientv3.Client
	// ListVersions returns the versions of a key that the cluster has.
	ListVersions(ctx context.Context, key string) (*History, error)
	// ReadStatus asks all members how they are.
	ReadStatus(ctx context.Context) (*Status, error)
	// Compare returns the lines that differ between two values, beginning with + or -.
	Compare(before, after []byte) []string
	// Command returns a command line of dolmen: the command with its flags, then the flags for the cluster, and the key if there is one. It returns ""
	// if no command line can name the key.
	Command(command string, key ...string) string
	Close() error
}

// ownPage matches the relative address of a page of the console.
var ownPage = regexp.MustCompile(`^(keys|key|versions|live|edit|cluster|leases|lease|users)(\?[^#\\]*)?$`)

// ownAddress returns the relative address of the requested page, or the first page if there is no such page.
func ownAddress(r *http.Request) string {
	address := r.URL.Path[strings.LastIndex(r.URL.Path, "/")+1:]
	if r.URL.RawQuery != "" {
		address += "?" + r.URL.RawQuery
	}
	if !ownPage.MatchString(address) {
		return "keys"
	}
	return address
}
