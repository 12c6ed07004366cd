package lint

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// order has the folders of the program from top to bottom. A package imports packages of its own
// folder and of later ones.
var order = strings.Fields(
	`cmd testkit tools etcd embed server standby api rpc snapshots peers member consensus datadir backup etcdfile wal
	config audit concurrency client diagnosis protocol kubernetes telemetry prefix state engine certs watch request
	scale base`)

func TestImportsFollowTheOrder(t *testing.T) {
	files, err := loadModule()
	require.NoError(t, err)
	folder := func(path string) int {
		name, _, _ := strings.Cut(strings.TrimPrefix(path, "internal/"), "/")
		place := slices.Index(order, name)
		require.GreaterOrEqual(t, place, 0, "%s has no place in the order", path)
		return place
	}
	for _, f := range files {
		for _, imported := range f.Imports() {
			path, ours := strings.CutPrefix(imported, module+"/")
			if ours && !f.IsTest() && folder(path) < folder(f.Package) {
				t.Errorf("%s imports %s, which is above it: hand the value over, or move the code", f.Path, path)
			}
		}
	}
}

// memberParts are the folders that make up a running member. Tools reach a member through the
// packages below client and protocol instead.
var memberParts = strings.Fields("server standby api rpc snapshots peers member consensus backup/writer")

// hosts has the tools that run a member or a server themselves, each with the parts that it needs.
var hosts = map[string]string{
	// It runs a member, and explains why one does not start.
	"command/daemon": "server server/start server/host server/listeners server/recorders server/selfrepair " +
		"peers member consensus",
	// It runs the checks of a member's start on etcd's files.
	"migration/inplace": "server server/start",
	// It serves the ports of a member that has not started yet, and calls those of the other pods.
	"pod": "server server/start peers",
	// It is a gRPC server with the limits of a member.
	"proxy": "rpc",
	// A member serves the console.
	"console":         "server/host",
	"console/backend": "server/host",
}

func TestToolsAreClients(t *testing.T) {
	files, err := loadModule()
	require.NoError(t, err)

	imports := map[string][]string{}
	for _, f := range files {
		tool, isTool := strings.CutPrefix(f.Package, "internal/tools/")
		if !isTool || f.IsTest() {
			continue
		}
		for _, imported := range f.Imports() {
			path := strings.TrimPrefix(imported, module+"/internal/")
			isBelow := func(part string) bool { return strings.HasPrefix(path+"/", part+"/") }
			if slices.ContainsFunc(memberParts, isBelow) {
				imports[tool] = append(imports[tool], path)
				assert.Contains(t, strings.Fields(hosts[tool]), path,
					"%s imports a part of the member: move what both need to protocol, client or base", f.Path)
			}
		}
	}
	for tool, parts := range hosts {
		assert.Subset(t, imports[tool], strings.Fields(parts), "%s no longer needs all its parts in hosts", tool)
	}
}

// TestConcurrencyStaysSmall: a program that only takes locks links nothing of the store.
func TestConcurrencyStaysSmall(t *testing.T) {
	files, err := loadModule()
	require.NoError(t, err)

	linked := strings.Fields(`concurrency internal/client/lockqueue internal/client/rpcerr internal/protocol/refusal
		internal/base/deadline internal/base/errs`)
	for _, f := range files {
		for _, imported := range f.Imports() {
			path, ours := strings.CutPrefix(imported, module+"/")
			if ours && !f.IsTest() && slices.Contains(linked, f.Package) {
				assert.Contains(t, linked, path, "%s adds a package to the programs that use concurrency", f.Path)
			}
		}
	}
}
