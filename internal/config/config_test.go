package config

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

// TestParse runs command lines. Every line of the input is an argument, a variable if it begins
// with "env ", or a line of the configuration file if it begins with "file ". The output is what
// differs from the defaults, then the notices, then the error and what the program owes for it.
func TestParse(t *testing.T) {
	datadriven.Walk(t, filepath.Join("testdata", "parse"), func(t *testing.T, path string) {
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			require.Equal(t, "parse", d.Cmd)
			return parseCase(t, d.Input)
		})
	})
}

func parseCase(t *testing.T, input string) string {
	var args, environ, file []string
	for line := range strings.SplitSeq(input, "\n") {
		if rest, ok := strings.CutPrefix(line, "env "); ok {
			environ = append(environ, rest)
		} else if rest, ok := strings.CutPrefix(line, "file "); ok {
			file = append(file, rest)
		} else if line != "" {
			args = append(args, line)
		}
	}
	path := filepath.Join(t.TempDir(), "conf.yml")
	if file != nil {
		require.NoError(t, os.WriteFile(path, []byte(strings.Join(file, "\n")), 0o600))
		args = append(args, "--config-file", path)
	}
	cfg, notices, err := Parse(args, environ,
		engine.Descriptions{{Name: "pebble"}, {Name: "memory"}, {Name: "rocksdb"}})
	var b strings.Builder
	if err == nil {
		b.WriteString(differences(cfg))
	}
	for _, n := range notices {
		fmt.Fprintf(&b, "%s: %s%s\n", n.Level, n.Message, fieldsText(n.Fields))
	}
	if err != nil {
		fmt.Fprintf(&b, "%s: %v\n", errorKind(err), err)
	}
	return strings.ReplaceAll(b.String(), path, "conf.yml")
}

func differences(cfg *Config) string {
	var b strings.Builder
	defaults := &optionTable{options: append(newOptionTable(Default()).options, fileOnlyOptions(Default())...)}
	for _, o := range append(newOptionTable(cfg).options, fileOnlyOptions(cfg)...) {
		if was := defaults.find(o.Name).Value.String(); o.Value.String() != was {
			fmt.Fprintf(&b, "%s = %s\n", o.Name, o.Value)
		}
	}
	return b.String()
}

func fieldsText(fields []zap.Field) string {
	m := zapcore.NewMapObjectEncoder()
	for _, f := range fields {
		f.AddTo(m)
	}
	if len(m.Fields) == 0 {
		return ""
	}
	return fmt.Sprintf(" %v", m.Fields)
}

func errorKind(err error) string {
	var (
		usage    *UsageError
		fileURL  *FileURLError
		shadowed *ShadowedError
	)
	switch {
	case errors.Is(err, ErrHelp), errors.Is(err, ErrVersion):
		return "exit 0"
	case errors.As(err, &usage):
		return "exit 2"
	case errors.As(err, &fileURL):
		return "exit 1, plain"
	case errors.As(err, &shadowed):
		return "exit 1, fatal " + shadowed.Variable
	default:
		return "exit 1"
	}
}

// TestUnknownFlag names the flag that was probably meant.
func TestUnknownFlag(t *testing.T) {
	for typed, want := range map[string]string{
		"--listen-client-url=http://a:1": "-listen-client-url; did you mean --listen-client-urls?",
		"--Name=a":                       "-Name; did you mean --name?",
		"--DATA_DIR":                     "-DATA_DIR; did you mean --data-dir?",
		"--nonsense":                     "-nonsense",
	} {
		_, _, err := Parse([]string{typed}, nil, engines.DescribeAll())
		require.EqualError(t, err, "flag provided but not defined: "+want)
	}
}

func TestDefaultIsValid(t *testing.T) {
	cfg := Default()
	require.NoError(t, cfg.Validate())
	require.Equal(t, 10, cfg.ElectionTicks())
	members, err := cfg.InitialMembers()
	require.NoError(t, err)
	require.Equal(t, "default=http://localhost:2380", members.String())
}

// TestOrigins takes origins as people copy them from a browser.
func TestOrigins(t *testing.T) {
	for text, want := range map[string][]string{
		"*": {"*"}, "http://a:80,https://b:444": {"http://a:80", "https://b:444"},
		"https://app.example.com":    {"https://app.example.com:443"},
		" http://a/ , https://[::1]": {"http://a:80", "https://[::1]:443"},
		"a.example.com":              nil, "https://": nil, "https://a/path": nil,
	} {
		var got []string
		if err := (originListValue{&got}).Set(text); want == nil {
			require.Error(t, err, text)
		} else {
			require.NoError(t, err, text)
		}
		require.Equal(t, want, got, text)
	}

	origins := []string{"*"}
	require.NoError(t, originListValue{&origins}.Set(""))
	require.Empty(t, origins, "an unset variable in a unit file must not allow all origins")
}

// anotherValue returns a value of an option that is not its default.
func anotherValue(o *option) string {
	if o.form == formBool {
		return fmt.Sprint(o.DefValue != "true")
	}
	const elsewhere = "http://127.0.0.1:7"
	if value, ok := map[string]string{
		"listen-peer-urls":            elsewhere,
		"listen-client-urls":          elsewhere,
		"listen-client-http-urls":     elsewhere,
		"listen-metrics-urls":         elsewhere,
		"initial-advertise-peer-urls": elsewhere,
		"advertise-client-urls":       elsewhere,
		"join":                        elsewhere,
		"cors":                        elsewhere,
		"host-whitelist":              "a",
		"storage-engine":              EngineMemory,
		"console":                     ConsoleRead,
		"initial-cluster-state":       ClusterExisting,
		"audit-level":                 "all",
		"backup-s3-credentials":       BackupCredentialsInstance,
		"audit-rules":                 "a=all,b=none",
		"prefix-limits":               "/a/=1GiB",
		"audit-policy":                AuditBlock,
		"discovery-fallback":          fallbackProxy,
		"feature-gates":               "AllBeta=false",
		"initial-cluster":             "a=" + elsewhere,
		"standby-of":                  "a:7,https://b:7",
		"new-peer-urls":               "a=" + elsewhere,
		"quota-backend-bytes":         "7",
		"max-request-bytes":           "7",
		"v2-deprecation":              "gone",
	}[o.Name]; ok {
		return value
	}
	return map[form]string{
		formText:     "other",
		formNumber:   "7",
		formDuration: "7h0m0s",
		formList:     "a,b",
		formBytes:    "7M",
	}[o.form]
}

// TestEveryFlagReachesConfig sets each flag to another value and expects a different Config.
func TestEveryFlagReachesConfig(t *testing.T) {
	for _, o := range newOptionTable(Default()).options {
		if o.hidden || o.Name == "v2-deprecation" || o.group == "Other" {
			continue
		}
		value := anotherValue(o)
		cfg := defaultWith(engines.DescribeAll())
		require.NoError(t, newOptionTable(cfg).flags.Set(o.Name, value), o.Name)
		require.Equal(t, o.Name+" = "+value+"\n", differences(cfg))
	}
}

func TestComplete(t *testing.T) {
	address := func() (string, error) { return "10.1.2.3", nil }
	none := func() (string, error) { return "", errors.New("no route") }
	everywhere := func(port string) []url.URL { return []url.URL{{Scheme: "http", Host: "0.0.0.0:" + port}} }

	cfg := Default()
	cfg.Name = "a"
	cfg.ListenPeerURLs, cfg.ListenClientURLs = everywhere("7380"), everywhere("7379")
	notices := cfg.Complete(address)
	require.Equal(t, "a=http://10.1.2.3:7380", cfg.InitialCluster)
	require.Equal(t, "http://10.1.2.3:7379", joinURLs(cfg.AdvertiseClientURLs))
	require.Equal(t, "a.etcd", cfg.DataDir)
	require.Len(t, notices, 2)
	require.Equal(t, "detected default host for advertise", notices[0].Message)

	cfg = Default()
	cfg.Name = "a"
	cfg.ListenPeerURLs, cfg.ListenClientURLs = everywhere("7380"), everywhere("7379")
	cfg.Complete(func() (string, error) { return "fd00:a::5", nil }) // the only route is one of IPv6
	require.Equal(t, "a=http://[fd00:a::5]:7380", cfg.InitialCluster)
	require.Equal(t, "http://[fd00:a::5]:7379", joinURLs(cfg.AdvertiseClientURLs))

	cfg = Default()
	cfg.DataDir = "d"
	notices = cfg.Complete(none)
	require.Equal(t, Default().InitialCluster, cfg.InitialCluster)
	require.Equal(t, "http://localhost:2380", joinURLs(cfg.AdvertisePeerURLs))
	require.Len(t, notices, 1)
	require.Equal(t, "failed to detect default host", notices[0].Message)

	cfg = Default()
	cfg.AdvertisePeerURLs = append(cfg.AdvertisePeerURLs, cfg.AdvertisePeerURLs[0])
	cfg.Name = ""
	require.Equal(t, "default=http://localhost:2380,default=http://localhost:2380", cfg.InitialClusterFromName())
}

func TestHelpNamesEveryFlag(t *testing.T) {
	for _, help := range []string{Help(engines.DescribeAll()), HelpCommonFirst(engines.DescribeAll())} {
		for _, o := range newOptionTable(Default()).options {
			require.Equal(t, !o.hidden, strings.Count(help, "  --"+o.Name+" '") == 1, o.Name)
		}
		for _, gate := range KnownGates() {
			require.Contains(t, help, gate.Name+"=true|false")
		}
	}
	require.Contains(t, EtcdUsage(), "\n  etcd [flags]\n")
	require.Contains(t, Usage("dolmen", "\nCommands\n"), "\n  dolmen [flags]\n\nCommands\n")
}

func TestNoticesLog(t *testing.T) {
	core, logs := observer.New(zap.DebugLevel)
	var notices Notices
	notices.info("one", zap.Int("n", 1))
	notices.warn("two")
	notices.Log(zap.New(core))
	require.Equal(t, []string{"one", "two"}, []string{logs.All()[0].Message, logs.All()[1].Message})
	require.Equal(t, zap.WarnLevel, logs.All()[1].Level)
	require.Equal(t, map[string]any{"n": int64(1)}, logs.All()[0].ContextMap())
}

func TestGates(t *testing.T) {
	var g FeatureGates
	require.True(t, g.Enabled("FastLeaseKeepAlive"))
	require.False(t, g.Enabled("nonsense"))
	require.NoError(t, g.Set("AllAlpha=true, PriorityRequest = false,,"))
	require.True(t, g.Enabled(GateLeaseCheckpoint))
	require.False(t, g.Enabled("PriorityRequest"))
	require.NoError(t, g.Set("PriorityRequest=true,AllBeta=false"))
	require.True(t, g.Enabled("PriorityRequest"))
	require.False(t, g.Enabled("FastLeaseKeepAlive"))
	require.Equal(t, "AllAlpha=true,AllBeta=false,PriorityRequest=true", g.String())
	require.EqualError(t, g.Set("X=true"), "unrecognized feature gate: X")
	require.EqualError(t, g.Set("X"), "missing bool value for X")
	require.ErrorContains(t, g.Set("PriorityRequest=maybe"), "invalid value of PriorityRequest=maybe, err: ")
}

func TestValidateProgrammaticValues(t *testing.T) {
	tests := []struct {
		name   string
		change func(*Config)
		want   string
	}{
		{"state", func(c *Config) { c.InitialClusterState = "x" }, `unexpected clusterState "x"`},
		{"fallback", func(c *Config) { c.Discovery.Fallback = "proxy" },
			`v2 proxy is deprecated, and --discovery-fallback can't be configured as "proxy"`},
		{"bind without port", func(c *Config) { c.ListenPeerURLs[0].Host = "x" }, "address x: missing port in address"},
		{"advertise without port", func(c *Config) { c.AdvertisePeerURLs[0].Host = "x" },
			`--initial-advertise-peer-urls "http://x" must be "host:port" (address x: missing port in address)`},
		{"negative heartbeat", func(c *Config) { c.HeartbeatInterval = -time.Second },
			"--heartbeat-interval must be >0 (set to -1000ms)"},
		{"sampling", func(c *Config) { c.Tracing.Enabled, c.Tracing.SamplingRate = true, -1 },
			"distributed tracing configurition is not valid: (tracing sampling rate must be positive)"},
		{"sampling above", func(c *Config) { c.Tracing.Enabled, c.Tracing.SamplingRate = true, 1000001 },
			"distributed tracing configurition is not valid: (tracing sampling rate must be less than 1000000)"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			cfg := Default()
			tt.change(cfg)
			require.EqualError(t, cfg.Validate(), tt.want)
		})
	}
}

// TestSizes are written as people do.
func TestSizes(t *testing.T) {
	for text, want := range map[string]int64{
		"0":          0,
		"1073741824": 1 << 30,
		"0x10":       16,
		"8G":         8 << 30,
		"8GiB":       8 << 30,
		"512Mi":      512 << 20,
		"1.5GiB":     3 << 29,
		"2gb":        2 << 30,
		"2 GB":       2 << 30,
		"100k":       100 << 10, "1T": 1 << 40, " 5M ": 5 << 20, "7B": 7,
		"": -1, "G": -1, "-1": -1, "1.5.5G": -1, "1P": -1, "5Mb/s": -1, "9999999T": -1, "1e3": -1, "1ii": -1,
	} {
		got := int64(-1)
		err := sizeValue{&got}.Set(text)
		require.Equal(t, want, got, text)
		require.Equal(t, want < 0, err != nil, text)
	}
}

// TestForms gives settings as people type them, as a flag, as a variable and in the file, and
// expects the same of each.
func TestForms(t *testing.T) {
	const gib = 1 << 30
	for _, tt := range []struct {
		flag string
		want string // as the setting is shown; "" for an error
		text []string
	}{
		{"quota-backend-bytes", fmt.Sprint(8 * gib), []string{"8G", "8GiB", "8 gb", "8192Mi", `"8G"`, "8589934592"}},
		{"quota-backend-bytes", "-1", []string{"-1"}},
		{"quota-backend-bytes", "", []string{"8X", "much", "-1G"}},
		{"max-request-bytes", fmt.Sprint(3 << 19), []string{"1.5M", "1536k", "1.5MiB", "1572864"}},
		{"max-request-bytes", "", []string{"-1", "1.5"}},
		{"memory-budget", "1536M", []string{"1.5GiB", "1.5g", " 1536M "}},
		{"shutdown-timeout", "5m0s", []string{"300", "300s", "5m", "300000000000", "5 min", "5 minutes", `'300'`}},
		{"shutdown-timeout", "36h0m0s", []string{"1d12h", "1.5 days", "36h"}},
		{"backup-keep", "672h0m0s", []string{"4w", "4 weeks", "28d"}},
		{"shutdown-timeout", "1.5s", []string{"1.5", "1500ms"}},
		{"shutdown-timeout", "", []string{"5 apples", "5M", "m", "1e99", "nan", "99999999 days"}},
		{"compaction-sleep-interval", "1ns", []string{"1", "1ns", `"1"`}},
		{"compaction-sleep-interval", "1.5s", []string{"1500ms", "1500000000"}},
		{"heartbeat-interval", "50", []string{"50", "50ms", "0.05s"}},
		{"heartbeat-interval", "", []string{"50us", "-50ms", "x"}},
		{"auth-token-ttl", "600", []string{"600", "10m"}},
		{"pre-vote", "false", []string{"false", "False", "no", "off", "0", `"false"`}},
		{"pre-vote", "", []string{"nope", "2"}},
		{"snapshot-count", "7", []string{"7", "0x7", " 7", `"7"`}},
		{"snapshot-count", "", []string{"-7", "7.5", "many"}},
		{"initial-cluster-state", "existing", []string{"existing", "Existing", `"existing"`}},
		{"cipher-suites", "TLS_AES_128_GCM_SHA256,TLS_AES_256_GCM_SHA384", []string{
			"TLS_AES_128_GCM_SHA256,TLS_AES_256_GCM_SHA384", `"TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384"`,
			`"TLS_AES_128_GCM_SHA256 , TLS_AES_256_GCM_SHA384"`}},
		{"name", "a", []string{"a", `"a"`, "'a'", "a\r"}},
		{"name", `"a`, []string{`"a`}},
		{"listen-metrics-urls", "http://127.0.0.1:1,http://127.0.0.1:2", []string{
			"http://127.0.0.1:1,http://127.0.0.1:2", "127.0.0.1:2, 127.0.0.1:1",
			`"http://127.0.0.1:2/" ,"127.0.0.1:1"`}},
		{"listen-metrics-urls", "",
			[]string{"127.0.0.1", "ftp://127.0.0.1:1", "127.0.0.1:http", "http://127.0.0.1:1/x"}},
		{"initial-advertise-peer-urls", "http://a:1", []string{"a:1", "http://a:1/"}},
		{"discovery-endpoints", "a:1,http://b:1", []string{"a:1,http://b:1", "http://b:1, a:1"}},
		{"initial-cluster", "a=http://a:1,b=https://b:1",
			[]string{"a=http://a:1,b=https://b:1", `"a=a:1, b=https://b:1/"`}},
		{"distributed-tracing-address", "collector:4317",
			[]string{"collector:4317", "http://collector:4317/", `"collector:4317"`}},
		{"feature-gates", "CompactHashCheck=false", []string{"CompactHashCheck=false", `"CompactHashCheck=no"`}},
	} {
		for _, text := range tt.text {
			_, variable := variableNames(tt.flag)
			quoted, err := json.Marshal(text)
			require.NoError(t, err)
			path := filepath.Join(t.TempDir(), "conf.yml")
			require.NoError(t, os.WriteFile(path, []byte(tt.flag+": "+string(quoted)), 0o600))
			for _, in := range []struct{ args, environ []string }{
				{args: []string{"--" + tt.flag + "=" + text}},
				{args: []string{"--" + tt.flag, text}},
				{environ: []string{variable + "=" + text}},
				{args: []string{"--config-file", path}},
			} {
				if in.args != nil && tt.flag == "discovery-endpoints" {
					in.args = nil // the file has it in a section, and an error of another setting would follow
					continue
				}
				cfg, _, err := Parse(in.args, in.environ, engines.DescribeAll())
				got := newOptionTable(cfg).find(tt.flag).Value.String()
				if tt.want == "" {
					require.Error(t, err, "%q %q", in, text)
					require.NotContains(t, err.Error(), "parse error")
				} else {
					require.Equal(t, tt.want, got, "%q %q: %v", in, text, err)
				}
			}
		}
	}
}

// TestQuotedDirectory has a member find data that etcd, or an earlier version, has stored below a
// name with quotes.
func TestQuotedDirectory(t *testing.T) {
	t.Chdir(t.TempDir())
	require.NoError(t, os.Mkdir(`"a".etcd`, 0o700))
	require.NoError(t, os.Mkdir(`"data"`, 0o700))
	cfg, _, err := Parse(nil, []string{`ETCD_NAME="a"`, `ETCD_DATA_DIR="data"`, `ETCD_WAL_DIR="wal"`},
		engines.DescribeAll())
	require.NoError(t, err)
	require.Equal(t, []string{`"a"`, `"data"`, "wal"}, []string{cfg.Name, cfg.DataDir, cfg.WALDir})
}

// TestEmptyInitialCluster: members whose template had an empty variable must not found a cluster
// each.
func TestEmptyInitialCluster(t *testing.T) {
	none := func() (string, error) { return "", errors.New("no route") }
	tests := []struct{ args, environ, file []string }{
		{args: []string{"--name=a", "--initial-cluster="}},
		{args: []string{"--name=a", `--initial-cluster=""`}},
		{environ: []string{"ETCD_NAME=a", `ETCD_INITIAL_CLUSTER=""`}},
		{environ: []string{"DOLMEN_NAME=a", "DOLMEN_INITIAL_CLUSTER= "}},
		{file: []string{"name: a", `initial-cluster: ""`}},
		{file: []string{"name: a", `initial-cluster: " "`}},
		{file: []string{"name: a", "initial-cluster: []"}},
		{file: []string{"name: a", "initial-cluster: {}"}},
	}
	for _, tt := range tests {
		if tt.file != nil {
			path := filepath.Join(t.TempDir(), "conf.yml")
			require.NoError(t, os.WriteFile(path, []byte(strings.Join(tt.file, "\n")), 0o600))
			tt.args = []string{"--config-file", path}
		}
		cfg, _, err := Parse(tt.args, tt.environ, engines.DescribeAll())
		require.NoError(t, err, "%q", tt)
		cfg.Complete(none)
		require.Equal(t, "a", cfg.Name)
		require.Empty(t, cfg.InitialCluster, "%q", tt)
	}
}
