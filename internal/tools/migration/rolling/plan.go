// Package rolling replaces the members of a running cluster one at a time, and can also undo this
// one member at a time.
//
// A [Plan] says which member replaces which, and how the operator starts and stops them.
// [Task.NextStep] decides the next step from the present state of the cluster alone, and no
// progress is stored in a file. So after any interruption a new run continues from the state of the
// cluster.
package rolling

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"slices"
	"strings"
	"text/template"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"sigs.k8s.io/yaml"
)

// Plan is the content of the operator's file.
type Plan struct {
	Endpoints []string `json:"endpoints"`
	CACert    string   `json:"cacert,omitempty"`
	Cert      string   `json:"cert,omitempty"`
	Key       string   `json:"key,omitempty"`
	// User is the name of an administrator, if authentication is enabled. The password is not in
	// the file.
	User string `json:"user,omitempty"`
	// Timeout limits each command, and the time for which a started member may show no progress.
	Timeout Duration `json:"timeout,omitempty"`
	// Members are the members to replace. Other members of the cluster stay.
	Members []Replacement `json:"members"`
}

// Replacement is a member and the member that replaces it.
type Replacement struct {
	PlannedMember
	Successor PlannedMember `json:"replacement"`
}

// PlannedMember describes a member in the plan. Its commands are run by a shell on this machine.
type PlannedMember struct {
	Name       string   `json:"name"`
	PeerURLs   []string `json:"peer-urls"`
	ClientURLs []string `json:"client-urls"`
	// The URLs at which the member listens. By default they are PeerURLs and ClientURLs.
	ListenPeerURLs   []string `json:"listen-peer-urls,omitempty"`
	ListenClientURLs []string `json:"listen-client-urls,omitempty"`
	// Clear is the command that moves the data directory away. It runs before the member joins, and
	// never while the member is in the cluster.
	Clear string `json:"clear,omitempty"`
	Start string `json:"start"`
	Stop  string `json:"stop"`
}

// isAt reports whether one of the URLs is a peer URL of the member.
func (m *PlannedMember) isAt(peerURLs []string) bool {
	return slices.ContainsFunc(peerURLs, func(u string) bool { return slices.Contains(m.PeerURLs, u) })
}

// findMemberAt returns the member that has one of the peer URLs, or nil if there is none.
func findMemberAt(members []*PlannedMember, peerURLs []string) *PlannedMember {
	for _, m := range members {
		if m.isAt(peerURLs) {
			return m
		}
	}
	return nil
}

// Duration is a time.Duration that is written as "10m" in the file.
type Duration time.Duration

// UnmarshalText implements encoding.TextUnmarshaler.
func (d *Duration) UnmarshalText(text []byte) error {
	v, err := time.ParseDuration(string(text))
	if err == nil && v <= 0 {
		err = fmt.Errorf("%s is not a valid timeout", text)
	}
	*d = Duration(v)
	return err
}

func (d Duration) String() string { return time.Duration(d).String() }

// defaultTimeout is long enough to send a snapshot of 8 GB, etcd's largest suggested size, over a
// gigabit link.
const defaultTimeout = 10 * time.Minute

// ReadPlan reads a plan from a file. The error lists everything that is wrong with the file.
func ReadPlan(path string) (*Plan, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	p, err := parsePlan(text)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return p, nil
}

// parsePlan parses and validates the text of a plan. If the text can be decoded, the error lists
// all mistakes in the plan, not only the first.
func parsePlan(text []byte) (*Plan, error) {
	p := &Plan{Timeout: Duration(defaultTimeout)}
	if err := yaml.UnmarshalStrict(text, p); err != nil {
		var object struct{ Kind string }
		if yaml.Unmarshal(text, &object) == nil && object.Kind == "Pod" {
			return nil, errors.New("this is a pod manifest, not a plan; check it with `dolmen migrate plan --manifest`")
		}
		return nil, err
	}

	var errs []error
	for i, endpoint := range p.Endpoints {
		p.Endpoints[i] = strings.TrimSpace(endpoint)
	}
	if len(p.Endpoints) == 0 {
		errs = append(errs, errors.New("endpoints: name at least one client URL of the cluster"))
	}
	if len(p.Members) == 0 {
		errs = append(errs, errors.New("members: none is named"))
	}

	// validate collects the names and peer URLs in these maps, to find those that are used twice.
	names, peers := map[string]string{}, map[string]string{}
	for i := range p.Members {
		r := &p.Members[i]
		errs = append(errs, r.validate(fmt.Sprintf("members[%d]", i), names, peers)...)
		errs = append(errs, r.Successor.validate(fmt.Sprintf("members[%d].replacement", i), names, peers)...)
	}

	if err := errors.Join(errs...); err != nil {
		return nil, err
	}
	return p, nil
}

// validate returns what is wrong with a member of the plan, and sets the default listen URLs. place
// says where the member is in the file, as in "members[0]". names and peers map the names and peer
// URLs of the members checked before to their places. validate adds this member to both maps.
func (m *PlannedMember) validate(place string, names, peers map[string]string) (errs []error) {
	wrong := func(field, format string, args ...any) {
		errs = append(errs, fmt.Errorf("%s.%s: %s", place, field, fmt.Sprintf(format, args...)))
	}
	for _, f := range []struct{ field, value string }{{"name", m.Name}, {"start", m.Start}, {"stop", m.Stop}} {
		if strings.TrimSpace(f.value) == "" {
			wrong(f.field, "is missing")
		}
	}

	if other := names[m.Name]; other != "" && m.Name != "" {
		wrong("name", "%s has the name %q too", other, m.Name)
	}
	names[m.Name] = place

	// checkURLs checks the advertised URLs in a field, and returns the URLs to listen at.
	checkURLs := func(field string, advertised, listen []string) []string {
		if _, err := types.NewURLs(advertised); err != nil {
			wrong(field, "%v", err)
			return listen
		}
		if len(listen) > 0 {
			return listen
		}
		// By default the member listens at its advertised URLs. That fails with host names.
		if slices.ContainsFunc(advertised, namesHost) {
			wrong("listen-"+field,
				"is missing; a member listens on an IP address, not on a host name: try http://0.0.0.0:PORT")
		}
		return advertised
	}
	m.ListenPeerURLs = checkURLs("peer-urls", m.PeerURLs, m.ListenPeerURLs)
	m.ListenClientURLs = checkURLs("client-urls", m.ClientURLs, m.ListenClientURLs)

	for _, u := range m.PeerURLs {
		if other := peers[u]; other != "" {
			wrong("peer-urls", "%s has %s too; both run at the same time for a while", other, u)
		}
		peers[u] = place
	}
	return errs
}

// allMembers returns the members to replace and those that replace them.
func (p *Plan) allMembers() (all []*PlannedMember) {
	for i := range p.Members {
		all = append(all, &p.Members[i].PlannedMember, &p.Members[i].Successor)
	}
	return all
}

// HasEndpoint reports whether one of the endpoints is an address in the plan, with any scheme.
func (p *Plan) HasEndpoint(endpoints []string) bool {
	known := slices.Clone(p.Endpoints)
	for _, m := range p.allMembers() {
		known = append(known, m.ClientURLs...)
	}

	address := func(url string) string { return strings.TrimPrefix(strings.TrimPrefix(url, "https://"), "http://") }
	return slices.ContainsFunc(known, func(url string) bool {
		return slices.ContainsFunc(endpoints, func(e string) bool { return address(e) == address(url) })
	})
}

// UsesTLS reports whether one of the plan's URLs uses TLS.
func (p *Plan) UsesTLS() bool {
	urls := slices.Clone(p.Endpoints)
	for _, m := range p.allMembers() {
		urls = slices.Concat(urls, m.ClientURLs, m.PeerURLs)
	}
	return slices.ContainsFunc(urls, func(u string) bool { return strings.HasPrefix(u, "https://") })
}

// namesHost reports whether a URL has a host name, which a listener cannot use, and not an address.
func namesHost(text string) bool {
	u, err := url.Parse(text)
	return err == nil && strings.HasPrefix(u.Scheme, "http") && u.Hostname() != "localhost" &&
		net.ParseIP(u.Hostname()) == nil
}

// Move is one replacement in the direction of a task.
type Move struct{ Leaves, Joins PlannedMember }

// Direction says which members of a plan replace which.
type Direction int

// The directions of a migration.
const (
	ToDolmen   Direction = iota // the successors replace the old members
	BackToEtcd                  // the old members replace their successors
)

// Moves returns the replacements of the plan in a direction.
func (p *Plan) Moves(direction Direction) []Move {
	var all []Move
	for _, r := range p.Members {
		if direction == BackToEtcd {
			all = append(all, Move{Leaves: r.Successor, Joins: r.PlannedMember})
		} else {
			all = append(all, Move{Leaves: r.PlannedMember, Joins: r.Successor})
		}
	}
	return all
}

// planTemplate is the template of a plan. The fields that only the operator knows are empty, and
// ReadPlan reports each of them.
const planTemplate = `# A plan for "dolmen migrate". Fill in the empty fields, and then preview the steps:
#
#     dolmen migrate plan -f migration.yaml
#
# The commands are run by /bin/sh on this machine. They may run again after they have succeeded, and must then do
# no harm. Processes that they leave running must not write to their output.
#
# start   gets the settings of the member that joins in its environment, and again on its standard input, one per line:
#         ETCD_NAME, ETCD_INITIAL_CLUSTER, ETCD_INITIAL_CLUSTER_STATE, ETCD_INITIAL_ADVERTISE_PEER_URLS,
#         ETCD_LISTEN_PEER_URLS, ETCD_ADVERTISE_CLIENT_URLS and ETCD_LISTEN_CLIENT_URLS. dolmen and etcd read them
#         there, so do not give them as flags too. It should not wait until the member serves:
#             ssh HOST 'cat > /etc/dolmen/dolmen.env && systemctl enable dolmen && systemctl start --no-block dolmen'
# stop    stops the member for good, after it was removed from the cluster:
#             ssh HOST systemctl disable --now dolmen
# clear   moves the data directory of a member away before it joins: it must start without data. The members that are
#         replaced need it for the way back. It is run only while the member is not in the cluster:
#             ssh HOST 'test ! -e /var/lib/dolmen/data || mv /var/lib/dolmen/data /var/lib/dolmen/data.$(date +%s)'
#
# Both members run at the same time for a while: they need addresses and directories of their own. Where URLs have names
# and not addresses, listen-peer-urls and listen-client-urls say where to listen.

endpoints:{{range .Members}}{{range .ClientURLs}}
- {{.}}{{end}}{{end}}
cacert: {{printf "%q" .Plan.CACert}}   # files of this machine, if the cluster uses TLS
cert: {{printf "%q" .Plan.Cert}}
key: {{printf "%q" .Plan.Key}}
user: {{printf "%q" .Plan.User}}     # an administrator, if authentication is on; the password comes from ETCDCTL_PASSWORD
timeout: 10m # for a command, and for a started member that receives no new data

members:{{range .Members}}
# {{.Kind}} {{.Version}}{{if eq .ID $.Leader}}, leads{{end}}
- name: {{printf "%q" .Name}}
  peer-urls: [{{range $i, $u := .PeerURLs}}{{if $i}}, {{end}}{{$u}}{{end}}]
  client-urls: [{{range $i, $u := .ClientURLs}}{{if $i}}, {{end}}{{$u}}{{end}}]
  start: ""
  stop: ""
  clear: ""
  replacement:
    name: {{printf "%q" (print .Name "-new")}}
    peer-urls: []
    client-urls: []
    start: ""
    stop: ""
    clear: ""
{{end}}`

// Draft returns a plan that replaces every member of a cluster, for the operator to complete. p
// says how to reach the cluster.
func Draft(p *Plan, c *Cluster) ([]byte, error) {
	t, err := template.New("draft").Parse(planTemplate)
	if err != nil {
		return nil, err
	}
	var text bytes.Buffer
	err = t.Execute(&text, struct {
		*Cluster
		Plan *Plan
	}{c, p})
	return text.Bytes(), err
}
