package protocol

import (
	"errors"
	"fmt"

	"github.com/coreos/go-semver/semver"

	"github.com/dolmen-io/dolmen/internal/base/release"
)

// Program is what another member runs. The zero value stands for etcd.
type Program struct {
	// Dolmen is DolmenVersion.Dolmen.
	Dolmen string
}

// ErrRunsEtcd continues the name of a member.
var ErrRunsEtcd = errors.New("is a member of etcd")

// IsDolmen reports whether the program can do all that a member of the last release can. Unlike
// etcd, it knows sites, read replicas and packed snapshots, and shares the files of its engine.
func (p Program) IsDolmen() bool { return p.CheckDolmen() == nil }

// CheckDolmen returns an error unless IsDolmen is true. Its text continues the member's name.
func (p Program) CheckDolmen() error {
	if p.Dolmen == "" {
		return fmt.Errorf("%w, replace it first", ErrRunsEtcd)
	}
	return p.CheckUpgrade()
}

// CheckUpgrade returns an error if the program is a Dolmen that is too old to share a cluster with
// this one. Its text continues the member's name.
func (p Program) CheckUpgrade() error {
	if p.Dolmen == "" {
		return nil
	}
	first := semver.Version{Major: 1, Minor: release.PreviousMinor}
	if v, err := semver.NewVersion(p.Dolmen); err != nil || v.LessThan(first) { // builds before 1.0 have no number
		return fmt.Errorf("runs Dolmen %s; install 1.%d there first", p.Dolmen, release.PreviousMinor)
	}
	return nil
}
