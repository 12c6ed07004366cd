package embed

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/pkg/v3/featuregate"

	"github.com/dolmen-io/dolmen/internal/config"
)

// settings returns the settings that the fields describe, on top of those of the file. It refuses
// fields that cannot become settings, and leaves all other checks to package config.
func (c *Config) settings() (s *config.Config, err error) {
	defaults := config.Default()
	s = new(*cmp.Or(c.file, defaults))
	for _, b := range c.bindFields(s) {
		b.toSetting()
	}

	// etcd takes the zero values of these fields for their defaults.
	s.SnapshotCount = cmp.Or(s.SnapshotCount, defaults.SnapshotCount)
	s.SnapshotCatchUpEntries = cmp.Or(s.SnapshotCatchUpEntries, defaults.SnapshotCatchUpEntries)
	s.AutoCompactionRetention = cmp.Or(s.AutoCompactionRetention, defaults.AutoCompactionRetention)
	if len(s.Log.Outputs) == 0 {
		s.Log.Outputs = defaults.Log.Outputs
	}

	s.FeatureGates = config.FeatureGates{} // the file's gates are in the field
	if c.ServerFeatureGate != nil {
		if err := s.FeatureGates.Set(c.ServerFeatureGate.String()); err != nil {
			return nil, fmt.Errorf("embed: Config.ServerFeatureGate: %w", err)
		}
	}
	if s.ProgramRoutes, err = newRoutes(c.UserHandlers); err != nil {
		return nil, fmt.Errorf("embed: Config.UserHandlers: %w", err)
	}
	if err := c.completeTLS(&c.ClientTLSInfo, &s.ClientTLS); err != nil {
		return nil, fmt.Errorf("embed: Config.ClientTLSInfo: %w", err)
	}
	if err := c.completeTLS(&c.PeerTLSInfo, &s.PeerTLS); err != nil {
		return nil, fmt.Errorf("embed: Config.PeerTLSInfo: %w", err)
	}
	s.ClientTLS.WaivesClientCert = c.FlagsExplicitlySet["client-cert-auth"] || s.ClientTLS.WaivesClientCert
	s.PeerTLS.WaivesClientCert = c.FlagsExplicitlySet["peer-client-cert-auth"] || s.PeerTLS.WaivesClientCert
	return s, c.refuseUnsupported()
}

// refuseUnsupported returns an error that names a field which is set and cannot be honored.
func (c *Config) refuseUnsupported() error {
	d := &c.DiscoveryCfg
	for _, field := range []struct {
		name  string
		isSet bool
	}{
		{"GRPCAdditionalServerOptions", len(c.GRPCAdditionalServerOptions) > 0},
		{"DiscoveryCfg.MaxCallSendMsgSize", d.MaxCallSendMsgSize != 0},
		{"DiscoveryCfg.MaxCallRecvMsgSize", d.MaxCallRecvMsgSize != 0},
		{"DiscoveryCfg.Secure.ServerName", d.Secure.ServerName != ""},
		{"DiscoveryCfg.Auth.Token", d.Auth.Token != ""},
	} {
		if field.isSet {
			return fmt.Errorf("embed: Dolmen does not support Config.%s; leave it unset", field.name)
		}
	}
	return nil
}

// completeTLS handles the fields of info that are a second way to give a setting.
func (c *Config) completeTLS(info *transport.TLSInfo, s *config.TLS) error {
	name, host := info.AllowedCN, info.AllowedHostname //nolint:staticcheck // programs for etcd 3.5 set them
	switch {
	case len(info.CipherSuites) > 0 && len(c.CipherSuites) > 0:
		return errors.New("set either its CipherSuites or Config.CipherSuites")
	case name != "" && len(info.AllowedCNs) > 0:
		return errors.New("set either AllowedCN or AllowedCNs")
	case host != "" && len(info.AllowedHostnames) > 0:
		return errors.New("set either AllowedHostname or AllowedHostnames")
	}

	if name != "" {
		s.AllowedCNs = []string{name}
	}
	if host != "" {
		s.AllowedHostnames = []string{host}
	}
	return nil
}

// completePeerDialing sets how the member verifies other members, and enforces EmptyCN. It reads
// the certificates, which need not exist yet when a program calls Validate.
func completePeerDialing(info transport.TLSInfo, s *config.Config) error {
	if info.Empty() {
		// Without a certificate, the member connects with Go's default TLS settings.
		dialsTLS := strings.Contains(s.InitialCluster, "=https://") || slices.ContainsFunc(s.Join, config.UsesTLS)
		hasRules := info.ServerName != "" || info.InsecureSkipVerify || info.TrustedCAFile != ""
		if dialsTLS && hasRules && !s.PeerTLS.AutoTLS {
			return errors.New("set CertFile and KeyFile to use ServerName, InsecureSkipVerify or TrustedCAFile")
		}
		return nil
	}

	// Only this call reveals whether info comes from transport.SelfCert, and so trusts any server.
	dialing, err := info.ClientConfig()
	if err != nil {
		return err
	}
	s.PeerTLS.ServerName, s.PeerTLS.TrustAnyServer = dialing.ServerName, dialing.InsecureSkipVerify
	return nil
}

// newRoutes returns the routes of Config.UserHandlers, nil if there are none.
func newRoutes(handlers map[string]http.Handler) (routes *http.ServeMux, err error) {
	if len(handlers) == 0 {
		return nil, nil
	}
	if _, found := handlers["/"]; found {
		return nil, errors.New(`the pattern "/" would hide all paths of the member`)
	}

	defer func() {
		if p := recover(); p != nil { // ServeMux has no other way to report an invalid pattern
			err = fmt.Errorf("%v", p)
		}
	}()
	routes = http.NewServeMux()
	for pattern, h := range handlers {
		routes.Handle(pattern, h)
	}
	return routes, nil
}

// newFeatureGate returns the gates in etcd's type, with Dolmen's defaults.
func newFeatureGate(values *config.FeatureGates) featuregate.FeatureGate {
	known := map[featuregate.Feature]featuregate.FeatureSpec{}
	for _, g := range config.KnownGates() {
		spec := featuregate.FeatureSpec{Default: g.Default, PreRelease: featuregate.Alpha}
		if g.Stage == string(featuregate.Beta) {
			spec.PreRelease = featuregate.Beta
		}
		known[featuregate.Feature(g.Name)] = spec
	}

	gate := featuregate.New("dolmen", nil)
	if err := errors.Join(gate.Add(known), gate.Set(values.String())); err != nil {
		panic(err) // the gate is new, and values has only known names
	}
	return gate
}
