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

// Ability is something that only some programs can do. Its value is the minor version of Dolmen 1
// that brought it, so a new feature needs only a new constant.
type Ability int64

const (
	// RunsSealed means that it can apply the log entries that only Dolmen writes.
	RunsSealed Ability = 0

	// KnowsSites means that it can apply a site.Entry.
	KnowsSites Ability = 0

	// KnowsReplicas means that it never promotes a read replica.
	KnowsReplicas Ability = 4

	// TakesPacked means that it accepts packed snapshots, at a path that etcd does not serve.
	TakesPacked Ability = 4

	// SharesFiles means that it offers the files of its engine, and takes those of another member.
	SharesFiles Ability = 6
)

// ErrRunsEtcd continues the name of a member.
var ErrRunsEtcd = errors.New("is a member of etcd")

// Can reports whether the program has an ability.
func (p Program) Can(a Ability) bool { return p.Check(a) == nil }

// Check returns an error unless the program has an ability. Its text continues the member's name.
func (p Program) Check(a Ability) error {
	if p.Dolmen == "" {
		return fmt.Errorf("%w, replace it first", ErrRunsEtcd)
	}
	first := semver.Version{Major: 1, Minor: int64(a)}
	if v, err := semver.NewVersion(p.Dolmen); err != nil || v.LessThan(first) { // builds before 1.0 have no number
		return fmt.Errorf("runs Dolmen %s; install 1.%d there first", p.Dolmen, max(a, release.PreviousMinor))
	}
	return nil
}

// CheckUpgrade returns an error if the program is a Dolmen that is too old to share a cluster with
// this one. Its text continues the member's name.
func (p Program) CheckUpgrade() error {
	if p.Dolmen == "" {
		return nil
	}
	return p.Check(release.PreviousMinor)
}
