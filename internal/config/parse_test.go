package config

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/testkit/linked"
)

func TestHidePasswords(t *testing.T) {
	args := []string{
		"--name", "a", "--discovery-user=root:pw", "-discovery-password", "pw", "--discovery-password=pw=pw",
		"--discovery-token=t",
	}
	require.Equal(t, []string{
		"--name", "a", "--discovery-user=***", "-discovery-password", "***", "--discovery-password=***",
		"--discovery-token=t",
	},
		HidePasswords(args))
	require.Equal(t, []string{
		"--user", "***", "--from-user=***", "--dest-password=***", "--auth-jwt-token=***", "get", "a",
	},
		HidePasswords([]string{
			"--user", "root:pw", "--from-user=root:pw", "--dest-password=pw", "--auth-jwt-token=t", "get", "a",
		}))
	require.Equal(t, []string{
		"--backup-to=s3://***@bucket/prod", "--backup-s3-endpoint", "https://***@host:1", "--backup-to", "s3://bucket",
	},
		HidePasswords([]string{
			"--backup-to=s3://KEY:SEC/RET@bucket/prod", "--backup-s3-endpoint", "https://KEY:SECRET@host:1",
			"--backup-to", "s3://bucket",
		}))
	require.Equal(t, []string{"--backup-recipients=***", "--backup-recipients", "age1x,***,age1y", "***"},
		HidePasswords([]string{
			"--backup-recipients=AGE-SECRET-KEY-1Q", "--backup-recipients", "age1x,age-secret-key-pq-1q,age1y",
			"AGE-SECRET-KEY-1Q",
		}))
	require.Equal(t, "--discovery-user=root:pw", args[2], "the caller's are as they were")
}

// TestVariablesWithPasswords: what is logged and refused of the environment has no password in it.
func TestVariablesWithPasswords(t *testing.T) {
	for _, environ := range [][]string{
		{"ETCD_DISCOVERY_PASSWORD=opensesame", "ETCD_ROOT_PASSWORD=opensesame"},
		{"DOLMEN_DISCOVERY_USER=a:opensesame"},
		{"ETCD_DISCOVERY_PASSWORD=opensesame", "DOLMEN_DISCOVERY_PASSWORD=opensesame2"},
		{"DOLMEN_BACKUP_RECIPIENTS=AGE-SECRET-KEY-opensesame", "DOLMEN_BACKUP_RECIPIENT=AGE-SECRET-KEY-opensesame"},
	} {
		_, notices, err := Parse([]string{"--discovery-token=t"}, environ, engines.DescribeAll())
		require.NotContains(t, fmt.Sprint(notices, err), "opensesame", "%v", environ)
	}
}

// TestLongRetention: hours that no duration holds are refused. 5124096 hours would become 25
// minutes.
func TestLongRetention(t *testing.T) {
	for _, args := range [][]string{
		{"--auto-compaction-retention=2562047"},
		{"--auto-compaction-retention=5124096", "--auto-compaction-mode=revision"},
	} {
		cfg, _, err := Parse(args, nil, engines.DescribeAll())
		require.NoError(t, err)
		retention, err := cfg.CompactionRetention()
		require.NoError(t, err)
		require.Positive(t, retention)
	}
	for _, hours := range []string{"2562048", "5124096", "9223372036854775807"} {
		_, _, err := Parse([]string{"--auto-compaction-retention=" + hours}, nil, engines.DescribeAll())
		require.ErrorContains(t, err, `"`+hours+`": the most is 2562047 hours`)
	}
}

// TestSeparators: a list with something else than commas between its entries is refused, with the
// right form, and not taken for one entry.
func TestSeparators(t *testing.T) {
	for flag, right := range map[string]string{
		"audit-rules":                  "/a/=all,/b/=none",
		"host-whitelist":               "a.example.com,b.example.com",
		"discovery-endpoints":          "10.0.0.1:2379,10.0.0.2:2379",
		"log-outputs":                  "stderr,/var/log/dolmen.log",
		"client-cert-allowed-hostname": "a.example.com,b.example.com",
		"peer-cert-allowed-hostname":   "a.example.com,b.example.com",
		"cipher-suites":                "TLS_RSA_WITH_AES_128_CBC_SHA,TLS_RSA_WITH_AES_256_CBC_SHA",
		"initial-cluster":              "a=http://10.0.0.1:2380,b=http://10.0.0.2:2380",
		"listen-client-urls":           "http://127.0.0.1:2379,http://127.0.0.1:2479",
		"advertise-client-urls":        "10.0.0.1:2379,10.0.0.2:2379",
		"cors":                         "https://a.example.com,https://b.example.com",
		"backup-recipients":            "age1a,age1b",
	} {
		for _, wrong := range []string{";", " ", "; ", "\n", "|"} {
			_, _, err := Parse([]string{"--" + flag + "=" + strings.ReplaceAll(right, ",", wrong)}, nil,
				engines.DescribeAll())
			require.ErrorContains(t, err, fmt.Sprintf("put commas between them, as in %q", right), flag)
		}
	}
	for _, valid := range []string{
		"--audit-rules=/a b;c/=all", "--audit-rules=/a=all/=write", "--log-outputs=/var/my logs/dolmen.log",
		"--audit-rules=/a/=all, /b/=all",
		"--listen-client-urls=http://127.0.0.1:2379, http://127.0.0.1:2479 ",
		"--peer-cert-allowed-cn=Member A,Member B",
	} {
		_, _, err := Parse([]string{valid, "--advertise-client-urls=http://10.0.0.1:2379"}, nil, engines.DescribeAll())
		require.NoError(t, err, valid)
	}
}

func TestEngines(t *testing.T) {
	require.Equal(t, Default().StorageEngine, engines.DescribeAll().Names()[0])
	for _, name := range linked.Engines() {
		cfg, _, err := Parse([]string{"--storage-engine=" + name}, nil, engines.DescribeAll())
		require.NoError(t, err)
		require.Equal(t, name, cfg.StorageEngine)
	}
}

// TestAnotherEngine: flags, help texts and errors follow what the program offers.
func TestAnotherEngine(t *testing.T) {
	errMissing := errors.New("build it with granite")
	offered := engine.Descriptions{
		{Name: "pebble", Storage: "on disk"}, {Name: "memory", Storage: "in memory"},
		{Name: "slate", Storage: "on disk"},
		{Name: "granite", Storage: "on stone", BuildTag: "granite", Missing: errMissing},
	}
	cfg, _, err := Parse([]string{"--storage-engine=Slate"}, nil, offered)
	require.NoError(t, err)
	require.Equal(t, "slate", cfg.StorageEngine)

	cfg, _, err = Parse([]string{"--storage-engine=granite"}, nil, offered)
	require.ErrorIs(t, err, errMissing)
	require.EqualError(t, err, "--storage-engine=granite: build it with granite")
	require.Equal(t, "granite", cfg.StorageEngine)
	_, _, err = FromFile(File{Path: "conf.yml", Text: "storage-engine: granite"}, offered)
	require.ErrorIs(t, err, errMissing)

	_, _, err = Parse([]string{"--storage-engine=rocksdb"}, nil, offered)
	require.ErrorContains(t, err, "must be one of pebble, memory, slate, granite")
	require.Contains(t, Help(offered),
		"Where applied data is kept: 'pebble' or 'slate' on disk, 'memory' in memory, 'granite' on stone. "+
			"'granite' needs a build that includes it. Dolmen only.\n")
	for _, f := range Flags(offered) {
		if f.Name == "storage-engine" {
			require.Equal(t, offered.Names(), f.Choices)
		}
	}
}

func TestAudit(t *testing.T) {
	for _, c := range []struct {
		args []string
		err  string
	}{
		{[]string{"--audit-level=write", "--audit-log=a.log", "--audit-rules=/a=all,/b=none"}, ""},
		{[]string{"--audit-log=a.log", "--audit-max-size=0", "--audit-level=none"}, ""}, // nothing is written
		{[]string{"--audit-rules=/a"}, `--audit-level, --audit-rules: audit rule "/a": want prefix=level`},
		{[]string{"--audit-log=a.log", "--audit-keep=90d", "--audit-max-age=90"}, ""},
		{[]string{"--audit-log=a.log", "--audit-keep=90d", "--audit-max-age=30"}, "raise it to 90"},
		{[]string{"--audit-log=a.log", "--audit-keep=90"}, "with a unit as in 90d"},
		{[]string{"--audit-keep=90d"}, "--audit-keep needs a file"},
		{[]string{"--audit-level=some"}, "must be one of none, auth, write, all"},
		{[]string{"--audit-policy=wait"}, "must be one of drop, block"},
		{[]string{"--audit-level=all", "--audit-log="}, "--audit-log must be a file or stdout"},
		{
			[]string{"--audit-rules=/a=all", "--audit-log=a.log", "--audit-max-size=0"},
			"--audit-max-size=0 is too small",
		},
	} {
		_, _, err := Parse(c.args, nil, engines.DescribeAll())
		if c.err == "" {
			require.NoError(t, err, c.args)
			continue
		}
		require.ErrorContains(t, err, c.err, c.args)
	}
}

// FuzzFile reads arbitrary configuration files. An accepted file must be valid.
func FuzzFile(f *testing.F) {
	f.Add("name: a\nlisten-peer-urls: http://localhost:1\nheartbeat-interval: 10\n")
	f.Add(`{"client-transport-security": {"allowed-cn": ["a"]}, "discovery-config": {"client": null}}`)
	f.Add("cipher-suites: [1]\nsocket-options: x\nfeature-gates: A=b\n")
	path := filepath.Join(f.TempDir(), "conf.yml")
	f.Fuzz(func(t *testing.T, content string) {
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		mustBeValid(t, []string{"--config-file", path}, nil)
	})
}

// FuzzFlags reads arbitrary command lines, one argument or variable a line.
func FuzzFlags(f *testing.F) {
	f.Add("--name=a\n--listen-peer-urls\nhttp://localhost:1")
	f.Add("--initial-cluster=a=b=c\nETCD_FEATURE_GATES==,")
	f.Add("--heartbeat-interval=18446744073709551615\n--election-timeout=9223372036855")
	f.Fuzz(func(t *testing.T, input string) {
		var args, environ []string
		for line := range strings.SplitSeq(input, "\n") {
			switch {
			case strings.Contains(line, "config-file"), strings.Contains(line, "CONFIG_FILE"):
				// would read whatever is there
			case strings.HasPrefix(line, "-"):
				args = append(args, line)
			default:
				environ = append(environ, line)
			}
		}
		mustBeValid(t, args, environ)
	})
}

func mustBeValid(t *testing.T, args, environ []string) {
	cfg, _, err := Parse(args, environ, engines.DescribeAll())
	if err != nil {
		return
	}
	if cfg.HeartbeatInterval <= 0 || cfg.ElectionTicks() < 5 || len(cfg.AdvertiseClientURLs) == 0 {
		t.Fatalf("accepted, but heartbeat %v, election %v, advertised %v",
			cfg.HeartbeatInterval, cfg.ElectionTimeout, cfg.AdvertiseClientURLs)
	}
	if members, err := cfg.InitialMembers(); err != nil || len(members) > 1 {
		t.Fatalf("accepted, but initial cluster %q: %v", cfg.InitialCluster, err)
	}
}
