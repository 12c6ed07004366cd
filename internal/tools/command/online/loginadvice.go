package online

import (
	"fmt"
	"io"
	"net/url"
	"strings"
	"sync"

	"github.com/spf13/pflag"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/logutil"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// adviseOnCtlLogin makes the command of etcdctl that this process runs print advice if it lacks a
// user, or if its login fails. These commands exit instead of returning their errors. So the errors
// are taken from the log of etcd's client, whose configuration is global.
func adviseOnCtlLogin(flags *pflag.FlagSet, hasClusterKey bool, out io.Writer) {
	const scheme = "login-advice"
	adviser := &loginAdviser{flags: flags, hasClusterKey: hasClusterKey, out: out}
	if zap.RegisterSink(scheme, func(*url.URL) (zap.Sink, error) { return adviser, nil }) == nil { // only once
		cfg := &logutil.DefaultZapLoggerConfig
		cfg.OutputPaths = append(cfg.OutputPaths, scheme+":")
	}
}

// loginAdviser is a zap.Sink that prints advice for the first line about a missing or failed login.
type loginAdviser struct {
	flags         *pflag.FlagSet
	hasClusterKey bool
	out           io.Writer
	once          sync.Once
}

func (a *loginAdviser) Write(line []byte) (int, error) {
	switch text := string(line); {
	case a.hasClusterKey && strings.Contains(text, "signed by unknown authority"):
		a.once.Do(func() { fmt.Fprintln(a.out, "Advice: this is not the member's cluster key; give the members' file") })
	case isClosedAtPreface(text) && !a.flags.Changed("cacert"):
		a.once.Do(func() { fmt.Fprintln(a.out, "Advice: if the member has TLS, give --cluster-key or --cacert") })
	}

	// Other refusals need not be failures. "endpoint health" expects to be denied, and a client
	// with a user logs in when a member asks for one.
	failure := rpctypes.ErrAuthFailed.Error()
	if user, _ := a.flags.GetString("user"); user == "" {
		failure = rpctypes.ErrUserEmpty.Error()
	}
	if strings.Contains(string(line), failure) {
		a.once.Do(func() {
			if advice := command.AdviseOnLogin(a.flags, failure); advice != "" {
				fmt.Fprintln(a.out, "Advice:", advice)
			}
		})
	}
	return len(line), nil
}

func (*loginAdviser) Sync() error { return nil }

func (*loginAdviser) Close() error { return nil }

// isClosedAtPreface reports whether a line says that the member has closed the connection before
// its first frame, as a port with TLS does. Bytes that the member has not read cause a reset.
func isClosedAtPreface(line string) bool {
	_, cause, _ := strings.Cut(line, "server preface: ")
	return strings.HasPrefix(cause, "EOF") || strings.Contains(cause, "connection reset by peer")
}
