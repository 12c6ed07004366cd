package online

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/migration/mirror"
)

// clusterFlags are the flags for the access to one of the two clusters. Without endpoints, the old
// cluster is the one that etcdctl's environment variables name.
type clusterFlags struct {
	remote.Access
	name string // of the flag with the endpoints
}

// addFlags defines the flags of a cluster. Their names begin with name, and their texts call the
// cluster old or new. The user and the password can come from the environment instead.
func (f *clusterFlags) addFlags(cmd *cobra.Command, name, cluster string, environ []string) {
	f.name, f.FlagPrefix, f.DialTimeout = name, name+"-", loginTimeout
	flags := cmd.Flags()
	flags.StringSliceVar(&f.Endpoints, name, nil, "client addresses of the "+cluster+" cluster's members")
	command.AllowSpaces(flags, name)
	flags.StringVar(&f.CACert, name+"-cacert", "", "CA that signed the "+cluster+" cluster's certificates")
	flags.StringVar(&f.Cert, name+"-cert", "", "certificate to present to the "+cluster+" cluster")
	flags.StringVar(&f.Key, name+"-key", "", "private key for --"+name+"-cert")
	variable := "MIRROR_" + strings.ToUpper(name) + "_USER"
	flags.StringVar(&f.User, name+"-user", "",
		"an administrator of the "+cluster+" cluster, as name:password (or "+variable+")")
	f.User = command.Getenv(environ, variable)
	command.SetSection(flags, command.ConnectionFlags, name+"-cacert", name+"-cert", name+"-key", name+"-user")
}

// useEnvironment takes the endpoints from ETCDCTL_ENDPOINTS if the flags name none. In that case,
// etcdctl's other variables also supply the TLS files and the user that the flags lack. They are
// ignored in all other cases, because they may be meant for another cluster.
func (f *clusterFlags) useEnvironment(environ []string) error {
	if len(f.Endpoints) > 0 || command.Getenv(environ, "ETCDCTL_ENDPOINTS") == "" {
		return nil
	}

	// readAccess fills unset flags from the environment. Give it a new flag set, in which all are
	// unset, so that it returns only the environment's values.
	unset := pflag.NewFlagSet("", pflag.ContinueOnError)
	addAccessFlags(unset, "endpoints", "cacert", "cert", "key", "user", "password", config.ClusterKeyFlag)
	env, err := readAccess(unset, environ)
	if err != nil {
		return err
	}

	f.Endpoints = env.Endpoints
	f.CACert, f.Cert, f.Key = cmp.Or(f.CACert, env.CACert), cmp.Or(f.Cert, env.Cert), cmp.Or(f.Key, env.Key)
	f.UseClusterKey(env.ClusterKey)
	if f.User == "" {
		f.User, f.Password = env.User, env.Password
	}
	return nil
}

const (
	// pingInterval and pingTimeout find a connection that has died silently. Members refuse more
	// than a ping in 5 s.
	pingInterval = 10 * time.Second
	pingTimeout  = 5 * time.Second
	loginTimeout = 10 * time.Second
)

// clientConfig returns the configuration of a client for the cluster. It returns an error if a flag
// is missing or contradicts another one, or if a TLS file cannot be loaded. With an error, cfg is
// incomplete and must not be used.
func (f *clusterFlags) clientConfig() (cfg clientv3.Config, err error) {
	switch {
	case len(f.Endpoints) == 0:
		return cfg, fmt.Errorf(
			"--%s is missing: give the client addresses of a cluster's members, as in 10.0.0.1:2379,10.0.0.2:2379",
			f.name)
	case (f.Cert == "") != (f.Key == ""):
		return cfg, fmt.Errorf("--%s-cert and --%[1]s-key must be used together", f.name)
	case f.User != "" && f.Password == "" && !strings.Contains(f.User, ":"):
		return cfg, fmt.Errorf("--%s-user has no password; give name:password", f.name)
	}

	cfg, err = f.ClientConfig()
	cfg.DialKeepAliveTime, cfg.DialKeepAliveTimeout = pingInterval, pingTimeout
	return cfg, err
}

// repeatFlags returns etcdctl's flags for the certificates and the user, quoted for a shell.
func (f *clusterFlags) repeatFlags() (text string) {
	user, _, _ := strings.Cut(f.User, ":")
	for _, flag := range [][2]string{{"cacert", f.CACert}, {"cert", f.Cert}, {"key", f.Key}, {"user", user}} {
		if flag[1] != "" {
			text += " --" + flag[0] + "=" + command.Quote(flag[1])
		}
	}
	return text
}

// MirrorCommand returns the command "mirror".
func MirrorCommand(p *command.Process) *cobra.Command {
	var (
		from, to clusterFlags
		o        mirror.Options
		form     command.Format
	)
	cmd := &cobra.Command{
		Use:   "mirror",
		Short: "Mirror an etcd cluster into a new cluster, and cut over to it",
		Long: `Replicates every change from an old cluster (etcd 3.5 or later) to a new cluster. The new cluster
must have been restored from a snapshot of the old one. Each key keeps its revisions, version and
lease.

The mirror runs until you press Ctrl-C. You can restart it at any time, and it resumes at the new
cluster's revision. No other client may write to the new cluster meanwhile. Only the mirror keeps
the new cluster's leases alive, so start the mirror before you start the new members.

With --cut-over, the mirror also makes the old cluster refuse puts. It waits until the new cluster
has caught up, compares all keys, and exits. If a step fails, the old cluster accepts writes again,
and the exit status is 1.`,
		Example: `  dolmen mirror --from 10.0.0.1:2379 --to 10.0.0.4:2379
  dolmen mirror --from 10.0.0.1:2379 --to 10.0.0.4:2379 --cut-over`,
		Args: command.OnlyFlags("from", "to"),
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if (o.NoFence || o.KeepLeases != 0) && !o.CutOver {
				return errors.New("--no-fence and --keep-leases need --cut-over")
			}
			if err := from.useEnvironment(p.Environ); err != nil {
				return err
			}
			if o.From, err = from.clientConfig(); err != nil {
				return err
			}
			if o.To, err = to.clientConfig(); err != nil {
				return err
			}
			interrupted := command.InterruptedHalfway
			if o.CutOver {
				interrupted = "The cut-over was interrupted. Keep the clients on the old cluster, and run it again."
			}
			aim := strings.NewReplacer(
				"` at the old cluster", endpointsFlag(o.From.Endpoints)+from.repeatFlags()+"`",
				"` at the new cluster", endpointsFlag(o.To.Endpoints)+to.repeatFlags()+"`")
			return p.RunOrExplain(cmd.Context(), interrupted, func(ctx context.Context) error {
				return errs.Reword(runMirror(ctx, p, o, form, from.repeatFlags()), aim.Replace)
			})
		},
	}
	from.addFlags(cmd, "from", "old", p.Environ)
	to.addFlags(cmd, "to", "new", p.Environ)
	command.AddContextFlag(cmd.Flags()) // for the old cluster, as in useEnvironment
	form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	cmd.Flags().BoolVar(&o.CutOver, "cut-over", false,
		"make the old cluster refuse puts, wait until the new cluster has caught up, compare all keys, and exit")
	cmd.Flags().BoolVar(&o.NoFence, "no-fence", false,
		"with --cut-over: do not make the old cluster refuse puts, because no client writes to it any more")
	cmd.Flags().DurationVar(&o.KeepLeases, "keep-leases", 0,
		"with --cut-over: how long to keep the leases alive afterwards, until their clients have reconnected")
	return cmd
}

// cutOverResult is the result of a cut-over, in JSON. A mirror that was stopped before has none.
type cutOverResult struct {
	Revision int64    `json:"revision"`
	Keys     int      `json:"keys"`
	Leases   int      `json:"leases"`
	To       []string `json:"to"`
	Fenced   bool     `json:"old_cluster_refuses_puts"`
}

// runMirror runs a mirror and prints its progress. After the cut-over it prints what to do next.
//
// oldFlags are the flags of etcdctl for the old cluster, without its endpoints.
func runMirror(ctx context.Context, p *command.Process, o mirror.Options, form command.Format, oldFlags string) error {
	line := &progressLine{out: p.Stderr, terminal: p.Terminal}
	o.OnProgress, o.OnWarning = line.showProgress, line.printLine
	o.OnCutOver = func(r mirror.Result) {
		line.clearLine()
		if form == command.FormatJSON {
			// An error is ignored, because the cut-over is done even if the output is closed.
			_ = json.NewEncoder(p.Stdout).Encode(cutOverResult{
				Revision: r.Revision,
				Keys:     r.Keys,
				Leases:   r.Leases,
				To:       o.To.Endpoints,
				Fenced:   !o.NoFence,
			})
			return
		}
		fmt.Fprintf(p.Stdout,
			"Cut over at revision %d: %d keys are equal, %d leases are alive.\nNow point the clients to %s.\n",
			r.Revision, r.Keys, r.Leases, strings.Join(o.To.Endpoints, ","))
		if !o.NoFence {
			fmt.Fprintf(p.Stdout,
				"The old cluster refuses puts. To go back to it: dolmen ctl --endpoints=%s%s alarm disarm\n",
				command.Quote(strings.Join(o.From.Endpoints, ",")), oldFlags)
		}
		if o.KeepLeases > 0 {
			fmt.Fprintf(p.Stdout, "The leases are kept alive for %v, or until Ctrl-C.\n", o.KeepLeases)
		}
	}
	err := mirror.Run(ctx, o)
	line.clearLine()
	if err != nil {
		return errors.New(rpcerr.Text(err))
	}
	if !o.CutOver && form != command.FormatJSON {
		_, err = fmt.Fprintln(p.Stdout,
			"The mirror has ended. Start it again before the shortest lease of the new cluster expires.")
	}
	return err
}

// progressLine writes the progress of a mirror. On a terminal it redraws one line, and elsewhere it
// writes a new line every logInterval.
type progressLine struct {
	out         io.Writer
	terminal    bool
	lastLogged  time.Time // when progress was last written, if out is no terminal
	lastStep    string    // the step that was written then
	lastTrouble time.Time // when an error was last written
	isShown     bool      // whether there is a line on the terminal
}

// logInterval is the time between two lines with progress if out is no terminal, and between two
// errors.
const logInterval = 5 * time.Second

// showProgress writes the progress of the mirror. On a terminal, each call redraws the line.
// Elsewhere it writes a line if the step has changed or logInterval has passed. An error after
// which the mirror retries gets its own line, at most once per logInterval.
func (l *progressLine) showProgress(p mirror.Progress) {
	if p.Err != nil && time.Since(l.lastTrouble) >= logInterval {
		l.lastTrouble = time.Now()
		l.printLine("trying again: " + rpcerr.Text(p.Err))
	}
	text := fmt.Sprintf("%s: revision %d, %d behind (%v), %d leases", p.Step, p.Revision, p.Behind,
		p.Lag.Round(100*time.Millisecond), p.Leases)
	if p.Compared > 0 {
		text += fmt.Sprintf(", %d keys compared", p.Compared)
	}
	if l.terminal {
		command.RedrawLine(l.out, text)
		l.isShown = true
		return
	}
	if time.Since(l.lastLogged) >= logInterval || p.Step != l.lastStep {
		l.lastLogged, l.lastStep = time.Now(), p.Step
		l.printLine(text)
	}
}

// printLine writes a line that stays.
func (l *progressLine) printLine(text string) {
	text = command.PrintableLines(text)
	l.clearLine()
	if !l.terminal {
		text = time.Now().Format(time.TimeOnly) + " " + text
	}
	fmt.Fprintln(l.out, text)
}

func (l *progressLine) clearLine() {
	if l.isShown {
		command.RedrawLine(l.out, "")
		l.isShown = false
	}
}
