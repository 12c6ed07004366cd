package online

import (
	"time"

	"github.com/dolmen-io/dolmen/internal/console"
	"github.com/dolmen-io/dolmen/internal/console/host"
)

// memberDialTimeout and memberRequestTimeout are the timeouts of a member's console. They equal the
// defaults of "dolmen console".
const memberDialTimeout, memberRequestTimeout = 2 * time.Second, 5 * time.Second

// NewMemberConsole returns the console that a member serves. It implements host.NewConsole.
func NewMemberConsole(m *host.Member) host.Console {
	connect := func(b *host.Browser, name, password string) (console.Cluster, error) {
		client, err := newConnection(&access{
			endpoints:   m.URLs[:1], // Browser.Configure expects one endpoint, and connects to it in memory
			user:        name,
			password:    password,
			dialTimeout: memberDialTimeout,
			timeout:     memberRequestTimeout,
			browser:     b,
		}, nil, nil) // there is no terminal on which to ask for a password
		if err != nil {
			return nil, explainLogin(err)
		}
		if name == "" {
			// No user has signed in, but the browser's certificate may name one. Set Username so
			// that the pages can show that user. This causes no login, which needs a password too.
			client.Username = b.User()
		}
		return &consoleCluster{connection: client}, nil
	}
	return console.New(console.Config{Connect: connect, Member: m, Hosts: m.Hosts, IsReadOnly: m.IsReadOnly})
}
