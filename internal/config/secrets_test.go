package config

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestHideSecrets(t *testing.T) {
	for args, want := range map[string]string{
		"--name a --auth-token-ttl=5 --key-file=a.key":   "--name a --auth-token-ttl=5 --key-file=a.key",
		"--initial-cluster-token=S -discovery-token S":   "--initial-cluster-token=*** -discovery-token ***",
		"--initial-cluster-token -S --name=a":            "--initial-cluster-token *** --name=a",
		"--discovery-user=root:S --discovery-password S": "--discovery-user=*** --discovery-password ***",
		"--discovery-endpoints=https://u:S@h:1":          "--discovery-endpoints=https://***@h:1",
		"--join u:S@h,u:S,S/@i":                          "--join ***@i",
		"--initial-cluster=a=http://u:S@h":               "--initial-cluster=***@h",
		"--backup-s3-endpoint=https://h/?signature=S":    "--backup-s3-endpoint=https://h/?***",
		"--source=https://h/?user=u@h&signature=S":       "--source=https://***",
		"--API-Key S --dbPassword=S db.secret=S":         "--API-Key *** --dbPassword=*** db.secret=***",
		"postgres://u:S@h/db?password=S":                 "postgres://***@h/db?***=***",
		"--backup-recipients=AGE-SECRET-KEY-1Q":          "--backup-recipients=***",
	} {
		require.Equal(t, want, strings.Join(HideSecrets(strings.Fields(args)), " "))
	}
}
