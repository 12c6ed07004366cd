package config

import (
	"context"
	"errors"
	"net/url"
	"regexp"
	"strings"
)

// Standby says how a member reaches the other site. Dolmen's own.
type Standby struct {
	// Of has the client addresses of the source. They may lack a scheme.
	Of                        []url.URL
	CAFile, CertFile, KeyFile string
	User                      string // name:password
	// AcceptOpen is true if the member may be more open than its source.
	AcceptOpen bool

	// ConfirmOpen is no setting. The program sets it if it can ask a person. It returns nil when
	// that person has agreed to a first copy, although the member is more open in the given way.
	ConfirmOpen func(ctx context.Context, opening string) error
}

// Login returns User without the spaces and quotes that an environment file may leave around it.
func (s *Standby) Login() string { return trimQuotes(s.User) }

// sourcePort is the port of an address in --standby-of that has none.
const sourcePort = "2379"

// sourceListValue is peerListValue for client addresses.
type sourceListValue struct{ peerListValue }

// Set implements flag.Value.
func (v sourceListValue) Set(text string) error {
	if strings.Contains(text, "@") {
		return errMisplacedPassword
	}
	return v.setWithPort(text, sourcePort)
}

// ParseSource parses a list of addresses like --standby-of, and returns its endpoints.
func ParseSource(text string) ([]string, error) {
	var s Standby
	err := sourceListValue{peerListValue{&s.Of}}.Set(text)
	return s.Endpoints(), err
}

// Endpoints returns Of as host:port or as URLs.
func (s *Standby) Endpoints() (endpoints []string) {
	for _, u := range s.Of {
		endpoints = append(endpoints, strings.TrimPrefix(u.String(), "//"))
	}
	return endpoints
}

func (v sourceListValue) String() string { return strings.Join((&Standby{Of: *v.p}).Endpoints(), ",") }

// addStandbyOptions adds the options of a second site.
func (t *optionTable) addStandbyOptions(s *Standby) {
	t.group = "Standby"
	t.value(sourceListValue{peerListValue{&s.Of}}, "standby-of", formList,
		"Client addresses of a Dolmen or etcd cluster at another site, as in 'a1:2379,a2:2379'. A new "+
			"cluster that starts with this flag becomes a standby: a read-only copy that follows that primary "+
			"cluster. Dolmen only.")
	t.text(&s.User, "standby-user",
		"'name:password' of a user with the role root at the other site; best given as DOLMEN_STANDBY_USER. Dolmen only.")
	t.text(&s.CAFile, "standby-cacert", "CAs of the other site's certificates. Dolmen only.").
		withHelpDefault("--trusted-ca-file")
	t.text(&s.CertFile, "standby-cert",
		"Client certificate for the other site. If neither the standby flags nor their defaults name a TLS "+
			"file, the member connects with --cluster-key. Dolmen only.").
		withHelpDefault("--client-cert-file, or else --cert-file")
	t.text(&s.KeyFile, "standby-key", "Key of --standby-cert. Dolmen only.").
		withHelpDefault("--client-key-file, or else --key-file")
	t.bool(&s.AcceptOpen, "standby-accept-open",
		"Accept that this standby's client or peer port is less protected than the primary's. Without this "+
			"flag, such a member fetches no first copy, unless it runs on a terminal and you confirm. If it has "+
			"a copy already, 'dolmen status' reports a problem. Dolmen only.")
}

func (s *Standby) validate() error {
	switch {
	case s.User != "" && !strings.Contains(s.User, ":"):
		return errors.New("--standby-user has no password; give name:password")
	case (s.CertFile == "") != (s.KeyFile == ""):
		return errors.New("--standby-cert and --standby-key need each other")
	}
	return nil
}

// misplacedPassword matches a --standby-user whose password is not its value, and a --standby-of with one.
var misplacedPassword = regexp.MustCompile(
	`(?i)(^|\x00)--?standby[-_](user( |[=\x00][^\x00]*\x00[^-])|of[=\x00][^\x00]*@)`)

var errMisplacedPassword = errors.New(
	"give the user of the other site as one argument, --standby-user=name:password, and not in an address")

// hasMisplacedPassword reports whether the usual errors about args would quote the standby's password.
func hasMisplacedPassword(args []string) bool {
	return misplacedPassword.MatchString(strings.Join(args, "\x00"))
}
