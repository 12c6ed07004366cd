// Package server runs Dolmen and etcd for measurements, and fills them with keys. Unlike members in
// tests, they keep their default timeouts and checks, log to files, and are ready at their first
// read.
package server

import (
	"context"

	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// Programs holds the paths of the two programs.
type Programs struct{ Dolmen, Etcd string }

// Build builds the programs that have no path yet: Dolmen with build tags, and etcd with the
// versions that the module of the benchmarks requires.
func (p *Programs) Build(ctx context.Context, tags string) (err error) {
	if p.Dolmen, err = proc.Dolmen(tags, false).BuildUnless(ctx, p.Dolmen); err != nil {
		return err
	}
	etcd := proc.Program{Path: "../../bench/out/etcd", Module: "bench", Package: proc.EtcdPackage}
	p.Etcd, err = etcd.BuildUnless(ctx, p.Etcd)
	return err
}
