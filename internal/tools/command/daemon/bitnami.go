package daemon

import (
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// BitnamiHealthCheck is the name of a script that compose files for Bitnami's image call. In its
// replacement, it is a link to the program.
const BitnamiHealthCheck = "healthcheck.sh"

// HealthCheckArgs returns the arguments with which etcdctl checks the health of the member that
// environ configures. Variables of etcdctl have priority.
func HealthCheckArgs(environ []string) []string {
	// The variables may be valid only with the member's flags, which are unknown here. If the member
	// has refused them too, it does not answer.
	cfg, _, _ := config.Parse(nil, environ, engines.DescribeAll())

	args := []string{"endpoint", "health"}
	add := func(flag, variable, value string) {
		if value != "" && command.Getenv(environ, variable) == "" {
			args = append(args, flag+"="+value)
		}
	}
	if password := cfg.RootPassword.Initial; password != "" {
		add("--user", "ETCDCTL_USER", "root:"+password)
	}
	if len(cfg.AdvertiseClientURLs) == 0 {
		return args
	}

	endpoint, tls := cfg.AdvertiseClientURLs[0], cfg.ClientTLS
	add("--endpoints", "ETCDCTL_ENDPOINTS", endpoint.String())
	if endpoint.Scheme == "https" {
		add("--cert", "ETCDCTL_CERT", tls.CertFile)
		add("--key", "ETCDCTL_KEY", tls.KeyFile)
		add("--cacert", "ETCDCTL_CACERT", tls.TrustedCAFile)
		if tls.TrustedCAFile == "" && command.Getenv(environ, "ETCDCTL_CACERT") == "" {
			// As in Bitnami's script: nothing could verify the member's own certificate.
			add("--insecure-skip-tls-verify", "ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "true")
		}
	}
	return args
}
