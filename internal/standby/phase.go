package standby

import (
	"fmt"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// phase is the state of a site. The package's comment has the table of transitions.
type phase string

const (
	none    phase = "none" // the cluster has no record
	primary phase = "primary"
	drill   phase = "drill"
	fenced  phase = "fenced"

	// The phases of a standby.
	empty     phase = "empty"     // it waits for its first copy
	copying   phase = "copying"   // it waits for a copy that replaces other data
	following phase = "following" // it applies the source's changes
	diverged  phase = "diverged"  // it waits for its operator
	yielded   phase = "yielded"   // it has handed over its role, and has not seen the other site in it
	claiming  phase = "claiming"  // it may have asked the source to stop
	switching phase = "switching" // it knows that the source has stopped
	paused    phase = "paused"    // it was promoted, and checks whether it may cancel
	canceled  phase = "canceled"  // it has given up a switch, and has not seen the source resume
)

func phaseOf(r *site.Record) phase {
	switch f := &r.Following; {
	case !r.Exists():
		return none
	case r.Role != site.Standby:
		return phase(r.Role)
	case f.Stopped != "":
		return diverged
	case f.IsEmpty:
		return empty
	case f.NeedsCopy:
		return copying
	case f.IsPaused:
		return paused
	case f.IsCanceled:
		return canceled
	case f.IsSwitching:
		return switching
	case f.HasYielded:
		return yielded
	case f.Claimed != 0:
		return claiming
	}
	return following
}

// transition is a change of a record. It does no I/O.
type transition struct {
	from []phase // nil for all
	// requires is a further condition, or nil.
	requires func(*site.Record) bool
	change   func(r *site.Record, now time.Time)
}

// apply returns the record after the transition, or site.ErrOutdated if the record does not allow
// it.
func (t transition) apply(r site.Record, now time.Time) (site.Record, error) {
	if at := phaseOf(&r); t.from != nil && !slices.Contains(t.from, at) || t.requires != nil && !t.requires(&r) {
		return r, fmt.Errorf("%w: it is in the phase %s with the epoch %d", site.ErrOutdated, at, r.Epoch)
	}
	t.change(&r, now.UTC())
	return r, nil
}

// note records facts on which the phase does not depend.
func note(change func(*site.Record)) transition {
	return transition{change: func(r *site.Record, _ time.Time) { change(r) }}
}

// setRole begins a new tenure in a role.
func setRole(r *site.Record, role site.Role, now time.Time) {
	r.Role, r.Since, r.Following = role, now, site.Following{}
	r.Promoted, r.Deleted = nil, site.Deletions{}
	r.Tenure++

	if role != site.Primary {
		return
	}
	if r.BeforeDrill != nil {
		r.Aside = r.BeforeDrill.Place
	}
	r.Siblings, r.BeforeDrill, r.SourceLocks = nil, nil, nil
}

// found makes a new cluster a standby. flag is the value of --standby-of.
func found(endpoints []string, flag string) transition {
	return transition{from: []phase{none}, change: func(r *site.Record, now time.Time) {
		setRole(r, site.Standby, now)
		r.Flag, r.Other.Endpoints = flag, endpoints
		r.Following.NeedsCopy, r.Following.IsEmpty = true, true
	}}
}

// moveOther gives the other site new addresses.
func moveOther(endpoints []string, flag string) transition {
	return note(func(r *site.Record) {
		r.Flag, r.Other.Endpoints = flag, endpoints
		r.Tenure++
	})
}

// follow makes the site a standby that replaces its data by that of the source at p.
func follow(source site.Address, p *position) transition {
	return transition{change: func(r *site.Record, now time.Time) {
		setRole(r, site.Standby, now)
		r.Other, r.Siblings, r.Aside, r.Following.NeedsCopy = source, nil, "", true
		if p.role() == site.Primary {
			r.Epoch = max(p.Record.Epoch, r.Canceled)
		}
	}}
}

// installCopy accompanies a copy of a source that has had the position p before. replaced is the
// last revision of the data that the copy replaces.
func installCopy(p *position, replaced int64) transition {
	from := []phase{empty, copying, following, yielded, claiming, switching, canceled}
	return transition{from: from, change: func(r *site.Record, now time.Time) {
		adoptPosition(r, p, now)
		if r.Following.NeedsCopy {
			if r.JumpedTo > p.Revision {
				r.OtherRevision = max(r.OtherRevision, replaced)
			}
			r.Lineage++
			r.Fork, r.JumpedTo, r.BeforeDrill = 0, 0, nil
		}
		r.Following.NeedsCopy, r.Following.IsEmpty = false, false
	}}
}

func adoptPosition(r *site.Record, p *position, now time.Time) {
	if !hasYielded(&p.Record, r) {
		r.Epoch = max(p.Record.Epoch, r.Canceled)
	}
	r.Other = p.address(r.Other.Endpoints)
	r.Following.Mark, r.Following.HasYielded = p.mark(now), false
}

// observe records the position p of a source that has not stopped for this site. asked is the
// record from before p was read, so only its requests are answered.
func observe(asked *site.Following, p *position) transition {
	from := []phase{following, yielded, claiming, switching, canceled}
	return transition{from: from, change: func(r *site.Record, now time.Time) {
		adoptPosition(r, p, now)
		f := &r.Following
		f.IsProbed = f.IsProbed && !asked.IsProbed
		f.IsSwitching = f.IsSwitching && !asked.IsSwitching // the operator has lifted etcd's fence
		f.IsSourceFenced = p.isFencedByOther(r)
		if p.hasFenceOf(r, r.Epoch+1) { // it may arrive after its claim was dropped
			f.Claimed = r.Epoch + 1
		}
		if p.role() != site.Primary && !f.IsSourceFenced {
			return
		}

		f.IsCanceled = f.IsCanceled && p.hasFenceOf(r, r.Canceled)
		// A claim follows a mark at once, and the request for it ends before the next one is due.
		if f.Claimed == asked.Claimed && !p.hasFenceOf(r, f.Claimed) && !asked.IsProbed && isMarkDue(asked.Mark, now) {
			f.Claimed = 0
		}
	}}
}

func isMarkDue(m site.Mark, now time.Time) bool { return now.Sub(m.Time).Abs() >= markInterval }

// diverge stops a standby whose source does not continue its data.
func diverge(reason string, fork int64) transition {
	from := []phase{copying, following, yielded, claiming, switching, canceled}
	return transition{from: from, change: func(r *site.Record, _ time.Time) {
		r.Following.Stopped, r.Following.IsSwitching, r.Fork = reason, false, fork
		r.Tenure++
	}}
}

// claimEpoch precedes the request that stops the source. The site can then cancel without an
// answer.
func claimEpoch(epoch uint64) transition {
	return transition{
		from:     []phase{following, claiming},
		requires: func(r *site.Record) bool { return epoch > r.Epoch },
		change:   func(r *site.Record, _ time.Time) { r.Following.Claimed = max(r.Following.Claimed, epoch) },
	}
}

// yield makes a primary the standby of the site to, which gets the epoch.
func yield(to site.Address, epoch uint64) transition {
	return transition{
		from:     []phase{none, primary},
		requires: func(r *site.Record) bool { return epoch > r.Epoch },
		change: func(r *site.Record, now time.Time) {
			setRole(r, site.Standby, now)
			r.Other, r.Epoch, r.Fork, r.Following.HasYielded = to, epoch, 0, true
		},
	}
}

// beginSwitch notes that the source has stopped. etcd's fence does not say for which site.
func beginSwitch() transition {
	from := []phase{following, claiming, switching, yielded}
	return transition{from: from, change: func(r *site.Record, _ time.Time) {
		r.Following.IsSwitching, r.Following.IsSourceFenced = true, false
	}}
}

// hasStoppedFor reports whether the source at p has stopped its writes for the standby r.
func hasStoppedFor(r *site.Record, p *position) bool {
	return hasYielded(&p.Record, r) || r.Following.IsSwitching && p.HasEtcdFence
}

// promote completes a planned switch. data describes the site before the transition.
func promote(p *position, data site.Fingerprint) transition {
	return transition{
		from:     []phase{following, claiming, switching, yielded},
		requires: func(r *site.Record) bool { return hasStoppedFor(r, p) },
		change: func(r *site.Record, now time.Time) {
			r.Fork = 0
			if !hasYielded(&p.Record, r) { // behind the alarm, it still deletes keys
				r.Fork = data.Revision
			}
			setRole(r, site.Primary, now)
			r.Other, r.Epoch, r.Promoted = p.address(r.Other.Endpoints), max(p.Record.Epoch, r.Epoch+1), &data
		},
	}
}

// pause stops the writes of a promoted site, and keeps what unpause needs.
func pause() transition {
	return transition{
		from:     []phase{primary},
		requires: func(r *site.Record) bool { return r.Promoted != nil },
		change: func(r *site.Record, now time.Time) {
			r.Role, r.Since, r.Following = site.Standby, now, site.Following{IsPaused: true}
			r.Tenure++
		},
	}
}

func unpause() transition {
	return transition{from: []phase{paused}, change: func(r *site.Record, now time.Time) {
		r.Role, r.Since, r.Following = site.Primary, now, site.Following{}
		r.Tenure++
	}}
}

// cancel gives up the switch with an epoch for good. needsCopy is true if the site has ended leases
// of its own accord since it was promoted.
func cancel(epoch uint64, needsCopy bool) transition {
	return transition{
		from:     []phase{following, claiming, switching, paused, copying, diverged},
		requires: func(r *site.Record) bool { return epoch > r.Epoch || r.Following.IsPaused && epoch == r.Epoch },
		change: func(r *site.Record, now time.Time) {
			if r.Following.IsPaused {
				setRole(r, site.Standby, now)
				r.Fork, r.Following.NeedsCopy = 0, needsCopy
			}
			f := &r.Following
			f.IsCanceled, f.IsSwitching, f.Claimed = true, false, 0
			r.Epoch, r.Canceled = epoch, epoch
			r.Tenure++
		},
	}
}

// resume makes a site primary again, because the site with the ID has canceled the switch with the
// epoch.
func resume(id string, epoch uint64) transition {
	return transition{
		from: []phase{yielded, following, claiming, diverged},
		requires: func(r *site.Record) bool {
			return isStandbyOf(r, id) && r.Epoch == epoch && !r.Following.NeedsCopy
		},
		change: func(r *site.Record, now time.Time) {
			setRole(r, site.Primary, now)
			r.Fork = 0
		},
	}
}

// beginDrill makes a standby writable. fork is one of its revisions, and first is that to which
// they jump. users are those of its copy. saved is nil if it could not save its data.
func beginDrill(fork, first int64, users *auth.View, saved *site.SavedData) transition {
	return transition{
		from:     []phase{following, claiming, yielded, diverged},
		requires: func(r *site.Record) bool { return !r.Following.NeedsCopy },
		change: func(r *site.Record, now time.Time) {
			if r.Follows() {
				r.Fork = fork
			}
			setRole(r, site.Drill, now)
			r.BeforeDrill, r.JumpedTo = saved, first
			r.Following.SourceUsers, r.Following.BeganWithUsers = users.Revision(), users.Enabled()
		},
	}
}

// beginRewind ends the writes of a drill, so that the site can load the data from before it.
func beginRewind() transition {
	return transition{
		from:     []phase{drill, copying, diverged},
		requires: func(r *site.Record) bool { return r.BeforeDrill != nil },
		change: func(r *site.Record, now time.Time) {
			setRole(r, site.Standby, now)
			r.Following.NeedsCopy = true
			r.Following.Stopped = "it returns to its data from before the drill; if that was interrupted, " +
				"repeat the take-over"
		},
	}
}

// finishRewind accompanies the data from before a drill. revision is the drill's last one.
func finishRewind(revision int64) transition {
	return transition{
		from:     []phase{diverged},
		requires: func(r *site.Record) bool { return r.BeforeDrill != nil },
		change: func(r *site.Record, now time.Time) {
			saved := r.BeforeDrill
			setRole(r, site.Standby, now)
			r.Following.Stopped, r.Following.Mark.Time = saved.Stopped, saved.Time
			r.BeforeDrill, r.JumpedTo, r.OtherRevision = nil, 0, max(r.OtherRevision, revision)
			r.Lineage++
			if r.Follows() {
				r.Fork = 0
			}
		},
	}
}

// forcePromote takes over after a disaster. The revisions jump from last to first.
func forcePromote(last, first int64) transition {
	from := []phase{drill, fenced, copying, following, diverged, yielded, claiming, switching, paused, canceled}
	return transition{from: from, change: func(r *site.Record, now time.Time) {
		if r.Follows() {
			r.Fork = last
		}
		setRole(r, site.Primary, now)
		r.Epoch, r.JumpedTo = r.Epoch+1, first
	}}
}

// fenceSite stops the writes of a primary for the site by, which has sent the claim.
func fenceSite(by site.Address, c claim) transition {
	return transition{
		from:     []phase{none, primary},
		requires: func(r *site.Record) bool { return c.Epoch > r.Epoch },
		change: func(r *site.Record, now time.Time) {
			setRole(r, site.Fenced, now)
			r.Other, r.Epoch, r.Fork, r.OtherRevision = by, c.Epoch, c.Fork, max(r.OtherRevision, c.Revision)
		},
	}
}

// adoptOldSite makes a primary the successor of the cluster at p, so that it can fence that.
func adoptOldSite(p *position) transition {
	return transition{from: []phase{primary}, change: func(r *site.Record, _ time.Time) {
		if r.Other.Cluster != p.Cluster {
			r.Fork = 0
		}
		r.Other, r.Epoch, r.Promoted = p.address(r.Other.Endpoints), max(r.Epoch, p.Record.Epoch+1), nil
		r.Tenure++
	}}
}

// forget makes a writable site an independent cluster.
func forget() transition {
	return transition{from: []phase{primary, drill}, change: func(r *site.Record, now time.Time) {
		r.Aside = ""
		setRole(r, site.Primary, now)
		r.Other, r.Fork = site.Address{}, 0
	}}
}

// isStandbyOf reports whether a site follows, or is to follow, the site with the ID.
func isStandbyOf(r *site.Record, id string) bool {
	return r.Role == site.Standby && id != "" && r.Other.ID == id
}

// defersToThirdSite reports whether a site names a primary other than the site with the ID.
func defersToThirdSite(r *site.Record, id string) bool {
	return !r.IsWritable() && r.ID != id && r.Other.ID != id && r.Other.ID != ""
}

// hasYielded reports whether from has handed over the right to write, and to has neither taken it
// nor given it up.
func hasYielded(from, to *site.Record) bool {
	return from.Following.HasYielded && isStandbyOf(from, to.ID) && to.Role == site.Standby && from.Epoch > to.Epoch
}

// hasCanceled reports whether the site by has given up the role that it got from source, and source
// has not resumed yet. by may never have learned the ID of source.
func hasCanceled(by, source *site.Record) bool {
	isPair := isStandbyOf(source, by.ID) && (source.Following.HasYielded || isStandbyOf(by, source.ID))
	return isPair && by.Role == site.Standby && by.Canceled != 0 && by.Canceled == by.Epoch && by.Epoch == source.Epoch
}
