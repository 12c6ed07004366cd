package backend

import (
	"time"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/server/host"
	"github.com/dolmen-io/dolmen/internal/tools/console"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
)

// memberDialTimeout and memberRequestTimeout are the timeouts of a member's console. They equal the
// defaults of "dolmen console".
const memberDialTimeout, memberRequestTimeout = 2 * time.Second, 5 * time.Second

// NewMemberConsole returns the console that a member serves. It implements host.NewConsole.
func NewMemberConsole(m *host.Member) host.Console {
	connect := func(b *host.Browser, name, password string) (console.Cluster, error) {
		client, err := past.Connect(&remote.Access{
			Endpoints:   m.URLs[:1], // Browser.Configure expects one endpoint, and connects to it in memory
			User:        name,
			Password:    password,
			DialTimeout: memberDialTimeout,
			Timeout:     memberRequestTimeout,
			AwaitsRate:  true,
			Browser:     b,
		})
		if err != nil {
			return nil, explainLogin(err)
		}
		if name == "" {
			// No user has signed in, but the browser's certificate may name one. Set Username so
			// that the pages can show that user. This causes no login, which needs a password too.
			client.Username = b.User()
		}
		return newSession(client, new(knownMembers))
	}
	return console.New(console.Config{
		Connect: connect, ClusterName: m.ClusterName, Member: m, Hosts: m.Hosts, IsReadOnly: m.IsReadOnly,
	})
}
