package online

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"text/tabwriter"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// statusUnchecked is the exit status of "status --security" if it has no result. As for "check", it
// differs from that of a finding, so that a job can tell when to repeat the command.
const statusUnchecked = 3

// securityReport is the output of "status --security".
type securityReport struct {
	// State is Open if a check that is not accepted has found a gap. Otherwise it is Unknown if any
	// check is incomplete, even an accepted one, and Closed if all are complete.
	State  diagnosis.Exposure `json:"state"`
	Checks []securityResult   `json:"checks"`
	// Unchecked has the members for which a check has no result.
	Unchecked []uncheckedMember `json:"unchecked"`
}

type securityResult struct {
	diagnosis.SecurityResult
	// Accepted says that --accept names the check.
	Accepted bool `json:"accepted"`
}

type uncheckedMember struct {
	Member string `json:"member"`
	Reason string `json:"reason"`
}

// checkSecurityFlags returns an error if --accept names an unknown check, or if the flags conflict.
// It also trims the names in c.accepted and converts them to lower case.
func (c *statusCall) checkSecurityFlags() error {
	var keys []string
	for _, check := range diagnosis.SecurityChecks() {
		keys = append(keys, check.Key)
	}
	for i, key := range c.accepted {
		c.accepted[i] = strings.ToLower(strings.TrimSpace(key))
		if !slices.Contains(keys, c.accepted[i]) {
			return fmt.Errorf("--accept: there is no check %q; there are %s", key, strings.Join(keys, ", "))
		}
	}

	switch {
	case c.security && c.watch:
		return errors.New("--security checks once; remove --watch")
	case !c.security && len(c.accepted) > 0:
		return errors.New("--accept names checks of --security; add that flag")
	}
	return nil
}

// runSecurity runs "status --security": it checks the members for security gaps, prints the report,
// and returns the exit status. After an error, also one of printing, the caller ignores that status
// and exits with statusUnchecked.
func (c *statusCall) runSecurity(ctx context.Context) (int, error) {
	cluster, err := c.surveyOnce(ctx)
	if err != nil {
		return statusUnchecked, err
	}

	// A member of this cluster that does not report its security settings is probed from outside.
	// No member is probed if the members withhold their settings because the user is not an
	// administrator.
	var probes sync.WaitGroup
	for _, m := range cluster.Members {
		if !m.TellsSecurity() && !m.IsForeign && !cluster.WithholdsSecurity() {
			probes.Go(func() { m.Probes = c.probe(ctx, m) })
		}
	}
	probes.Wait()

	report := newSecurityReport(cluster, c.accepted)
	exit := command.StatusOK
	switch report.State {
	case diagnosis.Open:
		exit = command.StatusFailed
	case diagnosis.Unknown:
		exit = statusUnchecked
	}
	return exit, c.form.Print(c.Stdout, report, report.describe())
}

// probe tests from outside whether a member demands authentication, and whether its peer ports
// accept a connection without a certificate or with the command's client certificate. Its requests
// change nothing.
//
// A member that has not answered the survey is not probed. The result is then the zero value, whose
// Authentication is neither Open nor Closed.
func (c *statusCall) probe(ctx context.Context, m *diagnosis.Member) (p diagnosis.Probes) {
	if m.Error != "" { // the member does not answer
		return p
	}
	p.Authentication = c.probeAuthentication(ctx, m.Address)

	// Each peer port with TLS is first tried without a certificate. If that fails, it is tried with
	// the command's client certificate, provided that one is given and can be loaded.
	withCertificate, err := c.access.tlsConfig()
	hasCertificate := err == nil && c.access.cert != ""
	for _, url := range m.Listed.GetPeerURLs() {
		switch {
		case !strings.HasPrefix(url, "https:"): // without TLS, there are no certificates to probe
		case c.peerPortAnswers(ctx, url, &tls.Config{}):
			p.PeersNeedNoCertificate = true
		case hasCertificate && c.peerPortAnswers(ctx, url, withCertificate):
			p.PeersAcceptClient = true
		}
	}
	return p
}

// probeAuthentication finds out whether a member demands authentication. It reads with a token that
// no member has issued, which succeeds only while authentication is off. A read without a token
// would prove nothing, because the operator's certificate may name a user. The request AuthStatus
// is not used, because it adds an entry to the raft log.
func (c *statusCall) probeAuthentication(ctx context.Context, url string) diagnosis.Exposure {
	withBadToken := c.access.withoutUser()
	withBadToken.endpoints = []string{url}
	withBadToken.token = diagnosis.StatusMark // a fixed text that is no valid token
	client, err := withBadToken.connect(nil, nil)
	if err != nil {
		return diagnosis.Unknown
	}
	defer func() { _ = client.Close() }() // no request is in flight

	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	_, err = pb.NewKVClient(client.ActiveConnection()).Range(ctx, &pb.RangeRequest{
		Key:       []byte(probeKey),
		CountOnly: true,
	})
	switch {
	case err == nil:
		return diagnosis.Open
	case isRefusal(err):
		return diagnosis.Closed
	}
	return diagnosis.Unknown
}

// peerPortAnswers reports whether a peer URL tells its version on a connection with this
// configuration.
func (c *statusCall) peerPortAnswers(ctx context.Context, url string, cfg *tls.Config) bool {
	// The operator need not know the authority of the members, and the request has no secret.
	cfg = cfg.Clone()
	cfg.InsecureSkipVerify = true
	transport := &http.Transport{TLSClientConfig: cfg, DisableKeepAlives: true}
	client := memberClient{client: &http.Client{Transport: transport, Timeout: c.timeout}}

	var version struct{}
	return client.getJSON(ctx, url+"/version", &version) == nil
}

// newSecurityReport evaluates all security checks for a cluster. accepted has the keys of the
// checks that --accept names.
//
// The report is Open if a check that is not accepted has found a gap. Otherwise it is Unknown if
// any check, even an accepted one, is incomplete. Otherwise it is Closed.
func newSecurityReport(cluster *diagnosis.Cluster, accepted []string) *securityReport {
	report := &securityReport{State: diagnosis.Closed, Unchecked: []uncheckedMember{}}
	unknown := map[string]bool{}
	for _, r := range cluster.CheckSecurity() {
		result := securityResult{r, slices.Contains(accepted, r.Key)}
		report.Checks = append(report.Checks, result)
		for _, label := range r.Unknown {
			unknown[label] = true
		}

		// An Open check is incomplete too if it has no result for some member. And a check can be
		// Unknown although r.Unknown is empty: without the member list, members may be missing.
		isIncomplete := r.State == diagnosis.Unknown || len(r.Unknown) > 0
		switch {
		case r.State == diagnosis.Open && !result.Accepted:
			report.State = diagnosis.Open
		case isIncomplete && report.State != diagnosis.Open:
			report.State = diagnosis.Unknown
		}
	}

	for _, m := range cluster.Members {
		if unknown[m.Label()] {
			report.Unchecked = append(report.Unchecked, uncheckedMember{m.Label(), cluster.ExplainUnknown(m)})
		}
	}
	return report
}

// describe returns the report as text. It begins with a table of all checks. Then come advice for
// each open check that is not accepted, and the reason for each member that was not fully checked.
func (r *securityReport) describe() string {
	names := func(labels []string) string {
		if len(labels) == 0 {
			return "-"
		}
		return telemetry.ReplaceUnprintable(strings.Join(labels, ","))
	}

	var text strings.Builder
	table := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "CHECK\tSTATE\tOPEN AT\tUNKNOWN AT")
	for _, check := range r.Checks {
		state := string(check.State)
		if check.Accepted && check.State == diagnosis.Open {
			state = "accepted"
		}
		fmt.Fprintf(table, "%s\t%s\t%s\t%s\n", check.Key, state, names(check.Open), names(check.Unknown))
	}
	_ = table.Flush() // a strings.Builder does not fail

	for _, check := range r.Checks {
		if check.State == diagnosis.Open && !check.Accepted {
			fmt.Fprintf(&text, "\n%s: %s.\n%s\n", check.Key, check.Sentence, wrapText("  ", check.Advice+"."))
			text.WriteString(describeIgnored(check.Ignored))
		}
	}
	for _, m := range r.Unchecked {
		sentence := fmt.Sprintf("Member %s was not fully checked: %s.", m.Member, m.Reason)
		fmt.Fprintf(&text, "\n%s\n", wrapText("", telemetry.ReplaceUnprintable(sentence)))
	}

	if r.State == diagnosis.Closed {
		text.WriteString("\nAll members have passed.\n")
	}
	return text.String()
}

// describeIgnored returns a line for each entry of a SecurityResult.Ignored.
func describeIgnored(ignored map[string]map[string]string) string {
	var text strings.Builder
	for _, member := range slices.Sorted(maps.Keys(ignored)) {
		for _, name := range slices.Sorted(maps.Keys(ignored[member])) {
			line := fmt.Sprintf("  Member %s ignores %s. Its key is %s.", member, name, ignored[member][name])
			text.WriteString(telemetry.ReplaceUnprintable(line) + "\n")
		}
	}
	return text.String()
}
