package daemon

import (
	"errors"
	"fmt"
	"os"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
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

// errBesideBitnami refuses an empty store beside the data that Bitnami's image has left.
var errBesideBitnami = errors.New("the member would start empty beside the data of Bitnami's image")

// checkBitnamiData returns errBesideBitnami if the data directory dir is new, and bitnamiDir has a
// member. A member that already has data of its own only gets a warning.
//
// A directory that the operator has named passes, except in Dolmen's image: compose files for
// Bitnami's image often have an ETCD_DATA_DIR, which that image ignores.
func checkBitnamiData(given *config.Config, dir, bitnamiDir string, lg *zap.Logger) error {
	own, _ := os.Stat(dir) // nil if it is new
	other, _ := os.Stat(bitnamiDir)

	// The directory belongs to another user, so its content may be hidden.
	_, err := os.Stat(datadir.MemberDir(bitnamiDir))
	if other == nil || errors.Is(err, os.ErrNotExist) || os.SameFile(own, other) {
		return nil
	}

	if isChosen := given.DataDir != "" && given.Image.Volume == ""; !isChosen && !datadir.HoldsMember(dir) {
		return fmt.Errorf("%w in %s; use the image dolmen-bitnami, or remove that volume to start with an empty %s",
			errBesideBitnami, bitnamiDir, dir)
	}
	lg.Warn("the member does not use the data that Bitnami's image has left; the image dolmen-bitnami does",
		zap.String("unused", bitnamiDir), zap.String("data-dir", dir))
	return nil
}
