//go:build clients

package clients

import (
	"bytes"
	"cmp"
	"context"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// cases are what each client has to pass, in its order: a program says which it has, a line each.
var cases = []string{
	"put", "get", "txn", "delete", "range with limit", "error", "watch", "lease", "deadline", "metadata", "gzip",
	"large value", "concurrent requests",
}

// clientTimeout is how long a client may take for all of them.
const clientTimeout = 2 * time.Minute

// programs are the clients that are no part of the tests.
type programs struct{ node, python, descriptors string }

// install makes the programs ready to run.
func install(t *testing.T) programs {
	dir := t.TempDir()
	protocol := describeFiles(t, authpb.File_auth_proto, mvccpb.File_kv_proto, pb.File_rpc_proto,
		v3lockpb.File_v3lock_proto)
	p := programs{descriptors: filepath.Join(dir, "etcd.binpb"), node: installNode(t, dir)}
	require.NoError(t, os.WriteFile(p.descriptors, protocol, 0o600))
	var err error
	p.python, err = filepath.Abs("smoke.py")
	require.NoError(t, err)
	return p
}

// command returns how a client is run against a server, or nil for one that is no program of its
// own.
func (p programs) command(client, address string) []string {
	switch client {
	case "grpc-js":
		return []string{"node", p.node, address, p.descriptors}
	case "python":
		return []string{cmp.Or(os.Getenv("PYTHON"), "python3"), p.python, address, p.descriptors}
	}
	return nil
}

// TestSmoke: clients that are not written in Go get what they ask for, in cleartext and over TLS.
// DOLMEN_TEST_SUBJECT=etcd shows that etcd does as well.
func TestSmoke(t *testing.T) {
	programs := install(t)
	secure := harness.NewTLSFiles(t)
	for name, o := range map[string]harness.Options{
		"cleartext": {},
		"TLS":       {TLS: secure.Authority.ClientConfig(nil), Args: secure.Args},
	} {
		o.Args = append(o.Args, "--bcrypt-cost=4")
		for _, client := range []string{"grpc-js", "python"} {
			t.Run(name+"/"+client, func(t *testing.T) {
				command := programs.command(client, harness.Start(t, harness.SubjectKind(), o).Endpoint())
				if o.TLS != nil {
					command = append(command, secure.CAFile)
				}
				require.Equal(t, cases, run(t, clientTimeout, command))
			})
		}
	}
}

// TestClusterKey: these clients connect with the files of "dolmen certs client".
func TestClusterKey(t *testing.T) {
	programs, key := install(t), harness.NewClusterKey(t)
	files := key.Issue("root")
	dolmen, err := harness.DolmenPath()
	require.NoError(t, err)
	for _, client := range []string{"grpc-js", "python"} {
		t.Run(client, func(t *testing.T) {
			addresses, m := harness.Addresses(t, 2), harness.NewMember(t, "a")
			m.Launch(exec.Command(dolmen, append(harness.URLFlags(addresses[0], addresses[1]),
				"--name=a", "--data-dir="+t.TempDir(), "--bcrypt-cost=4", "--log-format=json", key.Flag())...))
			require.NoError(t, m.Await())

			command := append(programs.command(client, addresses[0]), files.CA, files.Cert, files.Key)
			require.Equal(t, cases, run(t, clientTimeout, command))
		})
	}
}

// TestCancelledCalls: grpcio can reset the stream of a cancelled call without sending its header.
// A watch on the same connection must survive that.
func TestCancelledCalls(t *testing.T) {
	command := install(t).command("python", harness.Start(t, harness.SubjectKind(), harness.Options{}).Endpoint())
	require.Equal(t, []string{"cancelled calls"}, run(t, clientTimeout, command, "CANCELS=5000"))
}

// run runs a client with further environment and returns the cases that it passed.
func run(t *testing.T, patience time.Duration, command []string, environment ...string) (passed []string) {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	cmd.Env = append(os.Environ(), environment...)
	var said bytes.Buffer
	cmd.Stderr = &said
	out, err := cmd.Output()
	require.NoError(t, err, "%s\n%s", out, &said)
	for line := range strings.Lines(string(out)) {
		passed = append(passed, strings.TrimSpace(line))
	}
	return passed
}

// installNode puts the program for Node.js beside the packages that it needs, at the versions of
// its lock file, and returns where it is.
func installNode(t *testing.T, dir string) (program string) {
	for _, name := range []string{"package.json", "package-lock.json", "smoke.mjs"} {
		content, err := os.ReadFile(name)
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
	}
	ctx, cancel := context.WithTimeout(t.Context(), clientTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund")
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
	return filepath.Join(dir, "smoke.mjs")
}

// describeFiles returns an encoded FileDescriptorSet of files that come before those that import
// them. Etcd's know each other under longer names than they are registered by; what they import
// besides is for options that no client needs.
func describeFiles(t *testing.T, files ...protoreflect.FileDescriptor) []byte {
	set, known := &descriptorpb.FileDescriptorSet{}, map[string]bool{}
	for _, file := range files {
		described := protodesc.ToFileDescriptorProto(file)
		var imports []string
		for _, name := range described.GetDependency() {
			if known[path.Base(name)] {
				imports = append(imports, path.Base(name))
			}
		}
		described.Dependency = imports
		known[file.Path()] = true
		set.File = append(set.File, described)
	}
	b, err := proto.Marshal(set)
	require.NoError(t, err)
	return b
}
