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
		client, err := newPastClient(&access{
			endpoints:   m.URLs[:1],
			user:        name,
			password:    password,
			dialTimeout: memberDialTimeout,
			timeout:     memberRequestTimeout,
			browser:     b,
		}, nil, nil)
		if err != nil {
			return nil, explainLogin(err)
		}
		if name == "" {
			client.Username = b.User() // for the pages. Without a password, the client never logs in
		}
		return &consoleCluster{pastClient: client}, nil
	}
	return console.New(console.Config{Connect: connect, Member: m, Hosts: m.Hosts, IsReadOnly: m.IsReadOnly})
}
