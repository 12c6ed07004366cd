package backup

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/when"
)

// Source has the flags that say how to reach an archive, and which state in it is meant.
type Source struct {
	flags       *pflag.FlagSet
	options     storage.Options
	credentials string
	at          string
	high        bool // HighFlag

	// cluster, line and allowMissing are as in archive.Choice.
	cluster, line string
	allowMissing  bool

	// running and current are the IDs of the running cluster and of its present timeline, see
	// Follow.
	running, current string
}

// flagPrefix begins the names of the flags that members have too. A flag that was not given takes
// its value from the member's environment variable, if that is set.
const flagPrefix = "backup-s3-"

// AddFlags defines the flags with which a command reaches the target. The flags for S3 have the
// same names as for a member.
func (s *Source) AddFlags(flags *pflag.FlagSet) {
	s.flags = flags
	o := &s.options
	flags.StringVar(&o.Endpoint, flagPrefix+"endpoint", "", "URL of an S3 server other than AWS")
	flags.StringVar(&o.Region, flagPrefix+"region", "", "region of the bucket")
	flags.BoolVar(&o.PathStyle, flagPrefix+"path-style", false,
		"put the bucket name in the URL path instead of the host name")
	flags.StringVar(&s.credentials, flagPrefix+"credentials", "files",
		"files: from AWS_ variables and files; instance: from the role of the machine or pod")
	flags.StringVar(&o.CAFile, flagPrefix+"ca-file", "", "CA that signed the server's certificate")
	for _, name := range []string{"endpoint", "region", "path-style", "credentials", "ca-file"} {
		command.SetSection(flags, command.S3Flags, flagPrefix+name)
	}

	// Commands that only list objects need no key. They accept one, so that all commands take the
	// same flags for a target.
	flags.StringVar(&o.IdentityFile, "identity", "", "file with the age key for an encrypted archive")
}

// UseSettings takes a member's settings for the flags for S3 that were not given. Environment
// variables still take precedence.
func (s *Source) UseSettings(s3 live.S3) error {
	var errs []error
	for name, value := range map[string]string{
		"endpoint": s3.Endpoint, "region": s3.Region, "path-style": strconv.FormatBool(s3.PathStyle),
		"credentials": s3.Credentials, "ca-file": s3.CAFile,
	} {
		if f := s.flags.Lookup(flagPrefix + name); !f.Changed {
			errs = append(errs, f.Value.Set(value))
		}
	}
	return errors.Join(errs...)
}

// repeatTarget returns the URL of a target with the flags of AddFlags that were given, quoted for a
// shell.
func (s *Source) repeatTarget(url string) string {
	args := []string{url}
	s.flags.Visit(func(f *pflag.Flag) {
		if strings.HasPrefix(f.Name, flagPrefix) || f.Name == "identity" {
			args = append(args, "--"+f.Name+"="+f.Value.String())
		}
	})
	return command.ShellQuote(args)
}

// AddPointFlags defines the flags that choose a state. at is the default of --at.
func (s *Source) AddPointFlags(flags *pflag.FlagSet, at string) {
	flags.StringVar(&s.at, "at", at, "the state to restore: "+when.Examples)
	flags.BoolVar(&s.high, HighFlag, false,
		"choose a point ID with revisions of 16 digits, if clients have seen such after an earlier restore")
	s.AddLineFlags(flags)
}

// AddLineFlags defines the flags of AddPointFlags except --at, for commands that name the state in
// another way.
func (s *Source) AddLineFlags(flags *pflag.FlagSet) {
	s.addClusterFlag(flags)
	flags.StringVar(&s.line, "line", "", "the timeline, if the time or revision is in several")
	flags.BoolVar(&s.allowMissing, "allow-missing", false,
		"if objects of the archive are missing: use the last state before them")
}

func (s *Source) addClusterFlag(flags *pflag.FlagSet) {
	flags.StringVar(&s.cluster, "cluster", "",
		"the cluster, if the archive has several: its label, or the beginning of its ID")
}

// FindGivenFlag returns the name of a given flag that makes sense only for an archive, or "" if
// there is none. "snapshot restore" refuses such a flag for a snapshot file.
func (s *Source) FindGivenFlag() string {
	var name string
	s.flags.Visit(func(f *pflag.Flag) {
		if slices.Contains([]string{"cluster", "line", "allow-missing", "identity"}, f.Name) ||
			strings.HasPrefix(f.Name, flagPrefix) {
			name = f.Name
		}
	})
	return name
}

// HasPoint reports whether --at was given.
func (s *Source) HasPoint() bool { return s.at != "" }

// WantsHigh reports whether HighFlag was given.
func (s *Source) WantsHigh() bool { return s.high }

// At returns the value of --at.
func (s *Source) At() string { return strings.TrimSpace(s.at) }

// IsPointID reports whether --at is a point ID, which means the same state on every member.
func (s *Source) IsPointID() bool {
	_, err := archive.ParsePointID(s.At())
	return err == nil
}

// SetFlag returns the arguments of a command with a new value for a flag. If the arguments lack the
// flag, it is added. Errors use SetFlag to suggest a command line.
func SetFlag(args []string, name, value string) []string {
	args, flag := slices.Clone(args), "--"+name
	for i, arg := range slices.Backward(args) { // the last one counts
		switch {
		case strings.HasPrefix(arg, flag+"="):
			args[i] = flag + "=" + value
			return args
		case i > 0 && args[i-1] == flag:
			args[i] = value
			return args
		}
	}
	return append(args, flag+"="+value)
}

// writeExactTime returns the arguments of a command with the exact date and time of --at, so that
// they mean the same when they are typed later. It changes nothing if --at is no time, or "now".
func (s *Source) writeExactTime(args []string, now time.Time) []string {
	at, err := when.Parse(s.at, now)
	if err != nil || at.Time.IsZero() || at.Time.Equal(now) {
		return args
	}
	return SetFlag(args, "at", at.String())
}

// openTarget opens the target at url with the settings of the command's flags. A flag for S3 that
// was not given takes its value from the environment. The target's calls fail if the server is
// silent for long.
func (s *Source) openTarget(p *command.Process, url string) (archive.Target, error) {
	if err := s.setFlagsFromVariables(p.Environ); err != nil {
		return nil, err
	}

	switch s.credentials {
	case "files": // the default, for which options.Credentials stays empty
	case storage.InstanceCredentials:
		s.options.Credentials = s.credentials
	default:
		return nil, fmt.Errorf("--%scredentials=%s is unknown; give files or instance", flagPrefix, s.credentials)
	}

	t, err := storage.Open(url, s.options)
	if err != nil {
		return nil, err
	}
	return boundTarget(t, p.Stderr), nil
}

// setFlagsFromVariables fills in the flags for S3 that the command line lacks. It reads the same
// environment variables as a member does for these flags. If variables are invalid, it returns the
// error of the last one.
func (s *Source) setFlagsFromVariables(environ []string) (lastErr error) {
	s.flags.VisitAll(func(f *pflag.Flag) {
		if f.Changed || !strings.HasPrefix(f.Name, flagPrefix) {
			return
		}
		variable, value, err := config.LookupVariable(environ, f.Name)
		if err != nil {
			lastErr = err
		} else if value != "" {
			if err := f.Value.Set(value); err != nil {
				lastErr = fmt.Errorf("%s: %w", variable, err)
			}
		}
	})
	return lastErr
}

// parallelCalls limits the concurrent calls to the target. No command makes so many.
const parallelCalls = 16

// boundTarget returns a target whose calls fail if the server does not answer for long. Some time
// before that, it writes to announcements that the command waits.
func boundTarget(t archive.Target, announcements io.Writer) archive.Target {
	report := func() { fmt.Fprintf(announcements, "Waiting for %s: %v\n", t, storage.ErrSilent) }
	return storage.NewBounded(t, storage.NewCalls(parallelCalls, report))
}

// Follow makes later calls read the history of a running cluster. cluster is the ID of the cluster
// in the archive, and timeline the ID of the timeline that its members write at present. Either may
// be empty; without the timeline, later calls read all timelines of the cluster.
//
// Follow has no effect if the archive has neither of them, or if the user has chosen a cluster or a
// timeline.
func (s *Source) Follow(cluster, timeline string) { s.running, s.current = cluster, timeline }

// Follows reports whether the history in an archive is that of the timeline that Follow has named.
// The cluster's ID alone does not prove that: a restored cluster keeps the ID of its origin.
func (s *Source) Follows(a *Archive) bool { return s.ownHistory(a).Current != "" }

// ownHistory returns the choice of the history that Follow has named. It is empty if Follow has no
// effect on this archive.
func (s *Source) ownHistory(a *Archive) archive.Choice {
	switch {
	case s.HasChoice(): // which takes precedence over Follow
	case a.Catalog.ClusterOf(s.current) != nil:
		return archive.Choice{Current: s.current}
	case slices.ContainsFunc(a.Catalog.Clusters(), func(c *archive.Cluster) bool { return c.ID == s.running }):
		return archive.Choice{Cluster: s.running}
	}
	return archive.Choice{}
}

// NamesTimeline reports whether the user has chosen a timeline by its ID.
func (s *Source) NamesTimeline(timeline string) bool { return s.line != "" && s.line == timeline }

// HasChoice reports whether the user has chosen a cluster or a timeline.
func (s *Source) HasChoice() bool { return s.cluster != "" || s.line != "" }

// ChoiceFlags returns the names of the flags with which the user has chosen a cluster or a
// timeline.
func (s *Source) ChoiceFlags() (names []string) {
	for _, name := range []string{"cluster", "line"} {
		if s.flags.Changed(name) {
			names = append(names, "--"+name)
		}
	}
	return names
}

// choiceFor returns the history in which to look for a state: the one that the user has chosen,
// otherwise that of the running cluster.
func (s *Source) choiceFor(a *Archive) archive.Choice {
	choice := s.ownHistory(a)
	if s.HasChoice() {
		choice = archive.Choice{Cluster: s.cluster, Line: s.line}
	}
	choice.AllowMissing = s.allowMissing
	return choice
}

// explainPlan adds advice to err, the error of Catalog.Plan for at and choice. If several states
// match, the result lists a command line for each, and has the exit status StatusAmbiguous. If the
// archive lacks the state but can restore an earlier one, the result suggests --allow-missing.
// It also names other timelines that have the state. Other errors are returned unchanged.
func (a *Archive) explainPlan(ctx context.Context, err error, at when.When, choice archive.Choice) error {
	var ambiguous *archive.AmbiguousError
	if errors.As(err, &ambiguous) {
		// There are two causes: the members' clocks disagreed at the wanted time, or several
		// clusters or timelines have the state. Only in the first case do candidates have a Plan.
		if isAboutClocks := ambiguous.Candidates[0].Plan != nil; isAboutClocks {
			return command.NewExitError(command.StatusAmbiguous, errors.New(a.explainClocks(ambiguous)))
		}
		return command.NewExitError(command.StatusAmbiguous, errors.New(a.explainHistories(ctx, ambiguous)))
	}

	var missing *archive.MissingError
	if !errors.As(err, &missing) {
		return err
	}
	if choice.Current != "" {
		err = a.offerOtherLines(missing, at, choice.Current)
	}
	if !choice.AllowMissing {
		// Suggest --allow-missing only if it would lead to a plan.
		choice.AllowMissing = true
		if _, planErr := a.Catalog.Plan(at, choice); planErr == nil {
			return fmt.Errorf("%w\nTo use the last state before it instead, type:\n  %s", err,
				a.commandWith("--allow-missing"))
		}
	}
	return err
}

// explainHistories returns the text for a state that several clusters or timelines have. It lists
// each of them with the complete command line that chooses it.
func (a *Archive) explainHistories(ctx context.Context, e *archive.AmbiguousError) string {
	// Keep only the first line of the error. The list below replaces the others.
	text, _, _ := strings.Cut(e.Error(), "\n")
	for _, c := range e.Candidates {
		flag := "--line=" + c.Line
		if c.Choice.Cluster != "" {
			flag = "--cluster=" + c.Choice.Cluster
		}
		text += fmt.Sprintf("\n%s: the last change is %s\n  %s", a.describeCandidate(ctx, c),
			DescribeState(c.Last.Revision, c.Last.Time), a.commandWith(flag))
	}
	return text
}

// explainClocks returns the text for a time that may mean several states, because clocks
// contradicted each other then. It lists the state by each clock, with a complete command line, and
// says how many revisions lie between them.
func (a *Archive) explainClocks(e *archive.AmbiguousError) string {
	// Keep only the first line of the error. The list below replaces the others.
	text, _, _ := strings.Cut(e.Error(), "\n")

	// There is one candidate for the clock that was most ahead, and one for the clock that was most
	// behind. If only one of these clocks leads to a state, first and last are the same.
	first, last := e.Candidates[0], e.Candidates[len(e.Candidates)-1]
	for _, c := range e.Candidates {
		text += fmt.Sprintf("\nIf %s was right, the last change is %s in the archive", c.Clock,
			DescribeState(c.Last.Revision, c.Last.Time))
		// The cluster is named only if the candidates belong to different ones.
		if first.Cluster.ID != last.Cluster.ID {
			text += ", of cluster " + DescribeCluster(c.Cluster)
		}

		// The time is ambiguous, so the command line names the state by its point ID instead. That
		// ID also says by how much a restore raises the revisions (Bump).
		id := archive.PointID{Line: c.Line, Index: c.Last.Index, Bump: a.chooseBump(c.Last.Revision, time.Now())}
		flag, value := a.nameState(id.String())
		text += "\n  dolmen " + command.ShellQuote(SetFlag(a.Args, flag, value))
	}

	// Revisions can lie only between two states of the same timeline.
	if len(e.Candidates) == 1 || first.Line != last.Line {
		return text
	}
	return text + a.describeBetween(first.Last.Revision, last.Last.Revision)
}

// describeBetween returns a line on the revisions between two states of a timeline, which have the
// revisions older and newer. The line begins with a line feed. The result is "" if the two
// revisions are adjacent.
func (a *Archive) describeBetween(older, newer int64) string {
	if newer <= older {
		return "\nThe keys are the same in both; leases, users or members may differ."
	}
	between := newer - older - 1
	if between == 0 {
		return ""
	}
	flag, value := a.nameState(fmt.Sprint(older + 1))
	return fmt.Sprintf("\nThe %d revisions between them can be chosen too, as in --%s=%s", between, flag, value)
}

// nameState returns the flag that names a state in the call, and its value.
func (a *Archive) nameState(state string) (flag, value string) {
	if a.NameState != nil {
		return a.NameState(state)
	}
	return "at", state
}

// describeCandidate names what a candidate chooses: a timeline, or a cluster with its members.
func (a *Archive) describeCandidate(ctx context.Context, c archive.Candidate) string {
	if c.Choice.Cluster == "" {
		return "Line " + c.Line
	}
	text := "Cluster " + DescribeCluster(c.Cluster)
	if members := a.readMembers(ctx, c.Cluster); len(members) > 0 {
		text += " of " + strings.Join(members, ", ")
	}
	return text
}

// commandWith returns the command line of the present command with one more flag, as text to type.
func (a *Archive) commandWith(flag string) string {
	return "dolmen " + command.ShellQuote(append(slices.Clone(a.Args), flag))
}

// DescribeCluster returns the label and the ID of a cluster.
func DescribeCluster(c *archive.Cluster) string {
	if c.Label == "" {
		return c.ID
	}
	return fmt.Sprintf("%s (%s)", c.Label, c.ID)
}

// maxOriginBytes limits how much of an Origin object is read.
const maxOriginBytes = 1 << 20

// readMembers returns the names and addresses of a cluster's members, from the newest timeline that
// has them. They only help people to recognize the cluster. So readMembers returns nil if it cannot
// read them, for example in an encrypted archive.
func (a *Archive) readMembers(ctx context.Context, c *archive.Cluster) []string {
	for _, l := range slices.Backward(c.Lines) {
		if l.Origin == nil {
			continue
		}
		object, err := a.Target.Open(ctx, l.Origin.Name())
		if err != nil {
			continue
		}

		var origin struct {
			Members []struct {
				Name     string
				PeerURLs []string
			}
		}
		err = errors.Join(json.NewDecoder(io.LimitReader(object, maxOriginBytes)).Decode(&origin), object.Close())
		if err != nil || len(origin.Members) == 0 {
			continue
		}

		members := make([]string, len(origin.Members))
		for i, m := range origin.Members {
			members[i] = cmp.Or(m.Name, "a member") + " at " + strings.Join(m.PeerURLs, " and ")
		}
		return members
	}
	return nil
}

// AnnounceState writes which state a command is about to take, and up to when the archive has newer
// changes. If the user has asked for the newest state, it also warns of an abandoned timeline: an
// earlier one whose last changes are in no later timeline, so that this state lacks them.
func (a *Archive) AnnounceState(p *Point) {
	text := fmt.Sprintf("This is cluster %s at %s, its last change by then.", DescribeCluster(p.Cluster), p)

	// Entries that change no key, such as those from the start of a member, do not raise the
	// revision. They count as newer changes only if they are more than a second later than p.
	newest := newestChange(p.Cluster)
	hasNewerChanges := newest.Revision > p.Revision || newest.Time.Sub(p.Time) > time.Second
	if hasNewerChanges {
		text += fmt.Sprintf(" Newer changes, up to %s, are left out.", DescribeState(newest.Revision, newest.Time))
	}
	fmt.Fprintln(a.Notes, text)

	if abandoned := p.Cluster.FindAbandoned(p.ID.Line); abandoned != nil && p.isLatest {
		last, _ := abandoned.Last()
		fmt.Fprintf(a.Warnings, "Warning: this state lacks the last changes of the earlier timeline %s, up to %s. "+
			"A restore or --force-new-cluster has left them behind. To use that state instead, add --line=%[1]s\n",
			abandoned.ID, DescribeState(abandoned.HighestRevision(), last.Time))
	}
}

// newestChange returns the position of the newest archived change of a cluster.
func newestChange(c *archive.Cluster) (newest archive.Position) {
	for _, l := range c.Lines {
		if last, _ := l.Last(); last.Time.After(newest.Time) {
			newest = last
		}
	}
	return newest
}
