//go:build outages

package operator

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/tests/robustness"
)

// appPrefix is the prefix of the application's keys. It is outside the limits of stepFullPrefix.
const appPrefix = "app/"

// history is the state of the application's clients. A restore, a forced start, a drill and a
// failover break the cluster's history. The time between two breaks is an epoch, with keys, leases
// and a lock of its own.
type history struct {
	doors map[string]*door
	// newDoors has the names of the doors that have no clients yet.
	newDoors []string
	// replicaMachine stays when its replica is removed.
	replicaMachine *machine

	// epoch is nil during a break, and ended is the one before that break.
	epoch, ended *robustness.Epoch
	// announced is the revision of the state that the break has kept, or 0 if no command has said
	// it.
	announced int64
	// mayBeSeen is a revision that a client of the cluster before a restore or a forced start may
	// have seen. It is 0 once that is checked.
	mayBeSeen int64
	// lastToken is the highest fencing token of the ended epochs.
	lastToken int64

	// lifelong has a watcher of the ledger's keys at each door, which lives through all breaks.
	lifelong *robustness.Epoch
}

// toleratedErrors matches the errors that mishaps may cause, beyond those of a busy or absent
// member.
var toleratedErrors = regexp.MustCompile(`database space exceeded|` + // a full disk or quota
	`invalid auth token|revision of auth store is old|` + // a restart between a login and its request
	`Unknown: EOF|` + // how etcd's client reports a broken connection during a renewal
	`the client connection is closing|` + // the test has closed a door
	`not supported for learner|` + // a new member at the address of a voter
	`standby|fenced`) // a write at the wrong site

// newEpoch returns an epoch without clients, which begins at the present revision of a member.
func (o *operator) newEpoch(m *machine) *robustness.Epoch {
	return robustness.NewEpoch(o.seed, o.newName(appPrefix+"epoch")+"/", o.readRevision(m), toleratedErrors.MatchString)
}

func (o *operator) readRevision(m *machine) (revision int64) {
	o.await(goodAdvice, func() error {
		r, err := m.client.get(loadPrefix)
		revision = r.GetHeader().GetRevision()
		return err
	})
	return revision
}

// resumeClients gives the new doors clients. After a break, it checks the state and begins an
// epoch.
func (o *operator) resumeClients() {
	h := &o.history
	if h.lifelong == nil {
		h.lifelong = robustness.NewEpoch(o.seed, loadPrefix, o.readRevision(o.contact()), nil)
	}
	for _, name := range h.newDoors {
		h.lifelong.AddWatcher(h.doors[name].Door)
	}

	if h.epoch == nil {
		o.checkSuccessor(h.doors[votersDoor])
		o.checkOldRevision()
		h.epoch, h.newDoors = o.newEpoch(o.contact()), slices.Sorted(maps.Keys(h.doors))
	}
	for _, name := range h.newDoors {
		h.epoch.AddClients(h.doors[name].Door)
	}
	h.newDoors = nil
}

// breakCluster prepares a restore or a forced start. recover.md says to stop the replicas first.
func (o *operator) breakCluster() {
	o.endEpoch()
	o.stopReplica()
	o.history.mayBeSeen = o.ledger.newest() + unknownWrites
}

// unknownWrites is the number of writes that only the lost members may have had: a second of a busy
// cluster. Neither a survivor nor a backup can know that there were none.
const unknownWrites = 10_000

// checkOldRevision checks that a client is told if it resumes at a revision of the old cluster. The
// watchers of the test notice a repeated revision only if the break has lost a write that they got.
func (o *operator) checkOldRevision() {
	o.t.Helper()
	revision := o.history.mayBeSeen
	if revision == 0 {
		return
	}
	o.history.mayBeSeen = 0

	err := poll(statusPatience, func() error {
		_, err := pb.NewKVClient(o.contact().client).Range(o.t.Context(),
			&pb.RangeRequest{Key: []byte(loadPrefix), Revision: revision})
		if !errors.Is(rpctypes.Error(err), rpctypes.ErrCompacted) {
			return errors.Join(fmt.Errorf("revision %d is not compacted, so a watch would resume there", revision), err)
		}
		return nil
	})
	if err != nil {
		o.complain(cleanBreak, "%v", err)
	}
}

// endEpoch stops the clients of the epoch, if one runs, and checks what they were told.
func (o *operator) endEpoch() {
	h := &o.history
	h.announced = 0
	if h.epoch == nil {
		return
	}

	o.reportAll(trueAnswers, h.epoch.End())
	o.t.Logf("  an epoch has ended: %v", h.epoch)
	_, highest := h.epoch.Tokens()
	h.epoch, h.ended, h.lastToken = nil, h.epoch, max(h.lastToken, highest)
}

// checkSuccessor checks that the state after a break is that of the ended epoch at the announced
// revision.
func (o *operator) checkSuccessor(d *door) {
	o.t.Helper()
	if o.history.ended == nil {
		return
	}
	ctx, cancel := context.WithTimeout(o.t.Context(), patience)
	defer cancel()
	if err := o.history.ended.CheckSuccessor(ctx, d.Door, o.history.announced); err != nil {
		o.complain(cleanBreak, "at %s, %v", d.Name, err)
	}
}

// checkHistory checks what the application's clients were told so far. All doors must work.
func (o *operator) checkHistory() {
	o.t.Helper()
	h := &o.history
	o.checkEpoch(h.epoch, h.doors[votersDoor])
	if lowest, _ := h.epoch.Tokens(); lowest <= h.lastToken {
		o.complain(cleanBreak, "the lock has given out the fencing token %d after %d", lowest, h.lastToken)
	}

	o.writeMany(o.contact(), 1)
	due := o.ledger.dueKeys()
	ctx, cancel := context.WithTimeout(o.t.Context(), patience)
	defer cancel()
	if err := h.lifelong.AwaitWatchers(ctx, slices.Max(slices.Collect(maps.Values(due)))); err != nil {
		o.violate(cleanBreak, "%v", err)
	}
	o.reportAll(cleanBreak, h.lifelong.FindMissed(due))
}

// checkEpoch waits until the lock of an epoch has had a holder, and then checks the epoch.
func (o *operator) checkEpoch(e *robustness.Epoch, d *door) {
	o.t.Helper()
	o.await(trueAnswers, func() error {
		if lowest, _ := e.Tokens(); lowest == 0 {
			return errors.New("no client gets the lock: " + e.String())
		}
		return nil
	})

	ctx, cancel := context.WithTimeout(o.t.Context(), patience)
	defer cancel()
	o.reportAll(trueAnswers, e.Check(ctx, d.Door))
}

func (o *operator) reportAll(check string, problems []string) {
	o.t.Helper()
	for _, text := range problems {
		o.complain(check, "%s", text)
	}
}

// compact compacts the history up to the ledger's last write. The checks need a watcher that has
// received all of it, so compact first waits for one.
func (o *operator) compact(m *machine) {
	revision := o.ledger.newest()
	o.awaitWatched(revision)
	o.must(m, fmt.Sprint("dolmen ctl compact ", revision))
}

// awaitWatched waits until a watcher of the epoch has passed a revision.
func (o *operator) awaitWatched(revision int64) {
	o.await(trueAnswers, func() error {
		if watched := o.history.epoch.Watched(); watched < revision {
			return fmt.Errorf("the watchers have heard up to revision %d of %d", watched, revision)
		}
		return nil
	})
}
