package online

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/http/httptrace"
	neturl "net/url"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

const (
	// statusTimeout bounds the whole command, so that it ends within three seconds even if members hang. surveyTimeout bounds the requests to all members,
	// and statusLoginTimeout each of two attempts to log in.
	statusTimeout, surveyTimeout, statusLoginTimeout = 2800 * time.Millisecond, 1700 * time.Millisecond, 900 * time.Millisecond
	// statusInterval is the time between two pages of --watch.
	statusInterval = 2 * time.Second
)

// statusCall is a call of "status".
type statusCall struct {
	*command.Process
	form  command.Format
	watch bool

	access  *access
	client  *memberClient
	timeout time.Duration // of a survey
	flags   string        // for the access, but not the endpoints, and quoted for a shell
}

// StatusCommand returns the command "status".
func StatusCommand(p *command.Process) *cobra.Command {
	c := &statusCall{Process: p}
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show the members of a running cluster, what is wrong, and what to do",
		Long: "Shows each member on one line. Below it shows what is wrong, and the command that solves it or checks your solution.\n" +
			"Any member is enough as the endpoint. Members of etcd can be among them; a dash stands for what is not known.\n" +
			"While authentication is on, only users see all members, and only administrators see clients that flood a member.\n" +
			"Flags and environment are etcdctl's.\n\n" +
			"LAG is in entries of the log, FREE the space on the disk, CERT the time until a certificate expires, CLOCK by how much\n" +
			"the clock is ahead of others, and BACKUP for how long the oldest change is missing in the backup.\n\n" +
			"The exit status is 1 if something is wrong. Notes, such as an upgrade that is under way, do not count.",
		Example: "  dolmen status\n  dolmen status --endpoints 10.0.0.1:2379 --watch\n  dolmen status --json | jq .problems",
		Args:    command.OnlyFlags("endpoints"),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := c.connect(cmd); err != nil {
				return command.Failure(err)
			}
			wrong := false
			err := p.RunInterruptible(cmd.Context(), func(ctx context.Context) (err error) {
				wrong, err = c.run(ctx)
				return err
			})
			if err == nil && wrong {
				err = command.NewExitError(command.StatusFailed, nil)
			}
			return err
		},
	}
	names := accessFlags()
	addAccessFlags(cmd.Flags(), names[:slices.Index(names, "dial-timeout")]...)
	c.form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	cmd.Flags().BoolVar(&c.watch, "watch", false, "show it again and again, until q or Ctrl-C; once if the output is no terminal")
	return cmd
}

// connect reads the flags and logs in. It continues without a login if the cluster does not answer, as without a majority.
func (c *statusCall) connect(cmd *cobra.Command) (err error) {
	a, err := readAccess(cmd.Flags(), c.Environ)
	if err != nil {
		return err
	}
	if a.user, a.password, err = a.credentials(cmd.InOrStdin(), c.Stderr); err != nil {
		return err
	}
	a.timeout = statusLoginTimeout
	c.access = a
	c.flags = repeatTLSFlags(cmd.Flags())
	if cmd.Flags().Changed("user") {
		c.flags += repeatUserFlag(a.user)
	}
	began := time.Now()
	c.client, err = newMemberClient(a, nil, nil)
	c.timeout = min(surveyTimeout, statusTimeout-time.Since(began))
	if c.client == nil || status.Code(err) == codes.InvalidArgument { // a wrong password
		return err
	}
	if err != nil {
		fmt.Fprintln(c.Stderr, "Without a login, less is shown:", command.PrintableLines(err.Error()))
	}
	return nil
}

// run shows the cluster, and reports whether something is wrong.
func (c *statusCall) run(ctx context.Context) (wrong bool, err error) {
	if window := command.WindowOf(c.Stdout); window != nil && c.watch && c.form != command.FormatJSON {
		return false, refreshWindow(ctx, window, statusInterval, func(ctx context.Context, _, _ int) (string, error) {
			cluster := c.survey(ctx)
			return c.describe(cluster, c.report(cluster), false), nil
		})
	}
	cluster := c.survey(ctx)
	problems := c.report(cluster)
	return slices.ContainsFunc(problems, func(p reportedProblem) bool { return p.Severity != telemetry.Note }), c.form.Print(c.Stdout, struct {
		*telemetry.Cluster
		Problems []reportedProblem `json:"problems"`
	}{cluster, problems}, c.describe(cluster, problems, true))
}

// survey asks all endpoints at once, and the other members as soon as one endpoint has listed them.
func (c *statusCall) survey(ctx context.Context) *telemetry.Cluster {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	type result struct {
		telemetry.Answer
		list []*pb.Member
	}
	results, asked, waiting := make(chan result), map[string]bool{}, 0
	ask := func(urls []string) {
		for _, url := range urls {
			if !asked[url] {
				asked[url] = true
				waiting++
				go func() {
					answer, list := c.ask(ctx, url)
					results <- result{answer, list}
				}()
			}
		}
	}
	ask(c.client.urls)
	var answers []telemetry.Answer
	var list []*pb.Member
	for ; waiting > 0; waiting-- {
		r := <-results
		answers = append(answers, r.Answer)
		if list == nil && r.list != nil {
			list = r.list
			for _, m := range list {
				ask(m.GetClientURLs())
			}
		}
	}
	slices.SortFunc(answers, func(a, b telemetry.Answer) int { return cmp.Compare(a.Address, b.Address) })
	slices.SortFunc(list, func(a, b *pb.Member) int {
		return cmp.Or(cmp.Compare(a.GetName(), b.GetName()), cmp.Compare(a.GetID(), b.GetID()))
	})
	return telemetry.NewCluster(list, answers, time.Now())
}

// ask asks the member at a URL about itself, and for the list of members. The list is nil if the member does not answer or the user may not see it.
func (c *statusCall) ask(ctx context.Context, url string) (a telemetry.Answer, list []*pb.Member) {
	a.Address = url
	var connected atomic.Bool
	failure := c.readPages(httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		ConnectDone: func(_, _ string, err error) {
			if err == nil {
				connected.Store(true)
			}
		},
		GotConn: func(httptrace.GotConnInfo) { connected.Store(true) }, // also without a new connection
	}), url, &a)
	one := *c.access
	one.endpoints, one.user, one.token = []string{url}, "", c.client.token
	client, err := one.connect(nil, nil)
	if err != nil {
		a.Error = err.Error()
		return a, nil
	}
	defer func() { _ = client.Close() }() // no request is in flight
	if failure != nil {
		reason := explainSilence(failure)
		if readStatus(ctx, client.ActiveConnection(), &a) != nil {
			a.Error, a.Hangs = reason, reason == noResponse && connected.Load()
			return a, nil
		}
		a.Unread = reason // a URL can serve gRPC without HTTP pages
	}
	answer, _ := pb.NewClusterClient(client.ActiveConnection()).MemberList(ctx, &pb.MemberListRequest{}) // nil after an error
	return a, answer.GetMembers()
}

// readPages reads the metrics, the version and the busiest clients of a member, and when its certificate expires. Only the metrics are required: etcd has no
// other page.
func (c *statusCall) readPages(ctx context.Context, url string, a *telemetry.Answer) (err error) {
	defer rpc.CatchPanic(&err) // expfmt panics on some damaged pages, and this goroutine may be in a member that serves a console
	resp, err := c.client.send(ctx, http.MethodGet, url+"/metrics", nil)
	var invalid x509.CertificateInvalidError
	if errors.As(err, &invalid) {
		a.CertificateEnd = invalid.Cert.NotAfter
	}
	if err != nil {
		return err
	}
	defer func() { _ = resp.Body.Close() }() // it was read
	if resp.TLS != nil {
		a.CertificateEnd = resp.TLS.PeerCertificates[0].NotAfter
	}
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s has no metrics: it may be a peer URL", url)
	}
	parser := expfmt.NewTextParser(model.UTF8Validation)
	if a.Metrics, err = parser.TextToMetricFamilies(resp.Body); err != nil {
		return err
	}
	var version struct{ Dolmen string }
	if c.client.getJSON(ctx, url+peers.DolmenVersionPath, &version) == nil {
		a.Build = version.Dolmen
	}
	top := &telemetry.TopPage{}
	if c.client.getJSON(ctx, url+"/debug/top", top) == nil { // only administrators see it
		a.Top = top
	}
	return nil
}

// readStatus asks over gRPC for some of the values that the metrics have.
func readStatus(ctx context.Context, conn *grpc.ClientConn, a *telemetry.Answer) error {
	st, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
	if err != nil {
		return err
	}
	one := func(is bool) float64 {
		if is {
			return 1
		}
		return 0
	}
	a.ID = types.ID(st.GetHeader().GetMemberId()).String()
	a.Metrics = telemetry.NewMetrics(map[string]float64{
		"etcd_server_has_leader": one(st.GetLeader() != 0), "etcd_server_is_leader": one(st.GetLeader() == st.GetHeader().GetMemberId()),
		"etcd_server_is_learner": one(st.GetIsLearner()), "etcd_server_proposals_committed_total": float64(st.GetRaftIndex()),
		"etcd_server_proposals_applied_total": float64(st.GetRaftAppliedIndex()),
	})
	return nil
}

const noResponse = "no response in time"

// explainSilence returns the reason of a failed request, without the URL, and which flag corrects it.
func explainSilence(err error) string {
	var request *neturl.Error
	var call *os.SyscallError
	var authority x509.UnknownAuthorityError
	switch {
	case !errors.As(err, &request):
		return err.Error()
	case request.Timeout():
		return noResponse
	case errors.Is(err, io.EOF) && strings.HasPrefix(request.URL, "http:"): // a port with TLS closes the connection
		return "it may need TLS: write https:// and give --cacert"
	case errors.Is(err, http.ErrSchemeMismatch):
		return "it has no TLS: write http://"
	case errors.As(err, &authority):
		return "its certificate is of an unknown authority: give --cacert"
	case strings.HasSuffix(err.Error(), "tls: certificate required"): // crypto/tls does not export the type of a received alert
		return "it demands a certificate: give --cert and --key"
	case errors.As(err, &call):
		return call.Err.Error()
	}
	return request.Err.Error()
}

// reportedProblem is a problem of the cluster as JSON.
type reportedProblem struct {
	Problem  string `json:"problem"`
	Severity string `json:"severity"`
	Member   string `json:"member"` // empty if the whole cluster has the problem
	Sentence string `json:"sentence"`
	Advice   string `json:"advice"`
	Command  string `json:"command"`
	Page     string `json:"page"`
}

// report describes what is wrong with a cluster. The commands are complete.
func (c *statusCall) report(cluster *telemetry.Cluster) []reportedProblem {
	contact := &telemetry.Member{} // the leader, or another member that answers
	for _, m := range cluster.Members {
		if m.Metrics != nil && (contact.Metrics == nil || m.Role == "leader") {
			contact = m
		}
	}
	all := []reportedProblem{}
	for _, f := range cluster.Diagnose() {
		m := f.Member
		fill := func(text string, quote func(string) string) string {
			access, client := "--endpoints="+quote(contact.Address)+c.flags, ""
			if m.Top != nil && len(m.Top.Clients) > 0 {
				client = m.Top.Clients[0].Name
			}
			return strings.NewReplacer("{member}", "member "+cmp.Or(m.Name, m.ID, m.Address), "{name}", quote(cmp.Or(m.Name, m.ID)), "{id}", m.ID,
				"{url}", quote(m.Address), "{advertised}", quote(strings.Join(m.Listed.GetClientURLs(), ",")),
				"{file}", cmp.Or(m.CertificateFile, "the file of its --cert-file"), "{left}", countDays(m.CertificateDays),
				"{client}", "client "+client, "{revision}", fmt.Sprintf("%.0f", contact.Metrics.Value("etcd_debugging_mvcc_current_revision")),
				"{access}", access, "{ctl}", "dolmen ctl "+access, "{flags}", c.flags).Replace(text)
		}
		plain := func(s string) string { return s }
		quoted := func(s string) string { return command.ShellQuote([]string{s}) }
		r := reportedProblem{Problem: f.Key, Severity: f.Severity, Page: f.Page, Sentence: fill(f.Sentence, plain), Advice: fill(f.Advice, plain),
			Command: cmp.Or(fill(f.Command, quoted), c.access.commandLine("status", c.flags))}
		if !f.OfCluster {
			r.Member = m.Name
		}
		reason := m.Error
		if f.Key == telemetry.NoMetrics {
			reason = m.Unread
		}
		if reason != "" {
			r.Sentence += " (" + reason + ")"
		}
		all = append(all, r)
	}
	return all
}

// begin returns the sentence with a capital letter.
func (p *reportedProblem) begin() string { return strings.ToUpper(p.Sentence[:1]) + p.Sentence[1:] }

// describe returns the table of the members and the problems, with or without what to do.
func (c *statusCall) describe(cluster *telemetry.Cluster, problems []reportedProblem, advise bool) string {
	var text strings.Builder
	writeMembers(&text, cluster.Members)
	if len(problems) == 0 {
		text.WriteString("\nNothing is wrong.\n")
	}
	for _, p := range problems {
		fmt.Fprintf(&text, "\n%s\n", wrapText("", p.begin()+"."))
		if !advise { // a window would cut the commands
			continue
		}
		check := ""
		if strings.HasPrefix(p.Command, "dolmen status ") {
			check = " Then check:"
		}
		fmt.Fprintf(&text, "%s\n    %s\n", wrapText("  ", p.Advice+"."+check), p.Command)
	}
	if !advise && len(problems) > 0 {
		text.WriteString("\nWithout --watch, the command also shows what to do.\n")
	}
	return text.String()
}

// countDays returns a number of whole days that remain, in words.
func countDays(days telemetry.Number) string {
	switch days {
	case 0:
		return "less than a day"
	case 1:
		return "1 day"
	}
	return fmt.Sprintf("%.0f days", days)
}

// wrapText breaks and indents a text.
func wrapText(indent, text string) string {
	var lines []string
	line := indent
	for _, word := range strings.Fields(text) {
		if line != indent && len(line)+len(word) > statusWidth {
			lines = append(lines, line[:len(line)-1])
			line = indent
		}
		line += word + " "
	}
	return strings.Join(append(lines, line[:len(line)-1]), "\n")
}

const (
	// statusWidth is the width of the table. Names and builds are cut to maxStatusName and maxBuild characters, and addresses to what is left.
	statusWidth             = 120
	maxStatusName, maxBuild = 16, 12
)

// tabulate returns the cells of a table with a row for each member, below the heads of the columns.
func tabulate(members []*telemetry.Member) [][]string {
	rows := [][]string{{"NAME", "ADDRESS", "BUILD", "ROLE", "LAG", "FREE", "MEMORY", "ALARMS", "CERT", "CLOCK", "BACKUP"}}
	count := func(n telemetry.Number, unit string) string {
		if !n.IsKnown() {
			return ""
		}
		return fmt.Sprintf("%d%s", int64(math.Round(float64(n))), unit)
	}
	size := func(n telemetry.Number) string {
		if !n.IsKnown() {
			return ""
		}
		return command.FormatBytes(int64(n))
	}
	for _, m := range members {
		build := m.Build
		if len(build) > maxBuild { // without a release it ends with the commit
			build = build[strings.LastIndex(build, "-")+1:]
			build = build[:min(len(build), 7)]
		}
		_, address, _ := strings.Cut(m.Address, "://")
		rows = append(rows, []string{
			cutText(m.Name, maxStatusName), address, build, m.Role, count(m.Lag, ""), size(m.DiskFree), size(m.Memory), strings.Join(m.Alarms, ","),
			count(m.CertificateDays, "d"), count(m.Clock, "s"), count(m.BackupLag, "s"),
		})
	}
	for _, row := range rows {
		for column := range row {
			row[column] = cmp.Or(row[column], "-")
		}
	}
	return rows
}

// writeMembers writes a table with a line for each member.
func writeMembers(out io.Writer, members []*telemetry.Member) {
	rows := tabulate(members)
	const address = 1
	widths, others := make([]int, len(rows[0])), 0
	for column := range widths {
		for _, row := range rows {
			widths[column] = max(widths[column], utf8.RuneCountInString(row[column]))
		}
		if column != address {
			others += widths[column] + 2
		}
	}
	widths[address] = min(widths[address], max(statusWidth-others-2, minName))
	for _, row := range rows {
		row[address] = cutText(row[address], widths[address])
		line := ""
		for column, cell := range row {
			line += fmt.Sprintf("%-*s  ", widths[column], cell)
		}
		fmt.Fprintln(out, strings.TrimRight(line, " "))
	}
}

// cutText returns a text that has at most this many characters.
func cutText(text string, most int) string {
	if utf8.RuneCountInString(text) <= most {
		return text
	}
	return truncateName(text, most-len("..."))
}
