package repair

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc/loopdisk"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

var (
	firstSeed = flag.Uint64("first-seed", 1, "the first seed of TestSeeds")
	seeds     = flag.Uint64("seeds", 1, "the number of seeds of TestSeeds")
)

// permanentStatus is the exit status after which systemd does not restart a member.
const permanentStatus = 78

// The features of a set-up. Each seed has one.
const (
	plain = iota
	withUsers
	withReplica
	withStandby
	withBackup
	features
)

func TestSeeds(t *testing.T) {
	site.WithOwnMounts(t, func(bool) {
		// The group ends before the mounts do.
		t.Run("seed", func(t *testing.T) {
			for seed := *firstSeed; seed < *firstSeed+*seeds; seed++ {
				t.Run(fmt.Sprint(seed), func(t *testing.T) {
					t.Parallel()
					newTrial(t, seed).run()
				})
			}
		})
	})
}

// trial is the cluster of one seed.
type trial struct {
	*harness.Cluster
	t       *testing.T
	random  *rand.Rand
	voters  int
	files   harness.ClientFiles
	disks   []*loopdisk.Disk // of the voters; nil if this machine cannot cut their power
	standby *harness.Server
	archive string
	ledger  ledger
}

func newTrial(t *testing.T, seed uint64) *trial {
	r := &trial{t: t, random: rand.New(rand.NewPCG(seed, 0)), voters: 3 + 2*int(seed/features%2)}
	o := harness.ClusterOptions{Heartbeat: 100 * time.Millisecond, Election: time.Second}
	o.Engine, o.Timeout = "pebble", patience
	o.Env = []string{fmt.Sprint("RESTART_PREVENT_EXIT_STATUS=", permanentStatus)}
	if r.random.IntN(2) == 0 {
		o.Args = []string{"--snapshot-count=100", "--snapshot-catchup-entries=20"} // members that lag get snapshots
	}
	r.disks = addDisks(t, r.voters, &o)

	switch seed % features {
	case withUsers:
		key := harness.NewClusterKey(t)
		r.files = key.Issue("root")
		o.Args, o.PeerTLS, o.TLS = append(o.Args, key.Flag()), true, r.files.TLS
	case withReplica:
		o.Args = append(o.Args, "--max-learners=2")
	case withBackup:
		r.archive = t.TempDir()
		o.Args = append(o.Args, "--backup-to="+r.archive)
	}
	r.Cluster = harness.StartCluster(t, harness.Dolmen, r.voters, o)

	switch seed % features {
	case withUsers:
		client := connect(t, r.files, r.Members...)
		_, roleErr := client.RoleAdd(t.Context(), "root")
		_, userErr := client.UserAddWithOptions(t.Context(), "root", "", &clientv3.UserAddOptions{NoPassword: true})
		_, grantErr := client.UserGrantRole(t.Context(), "root", "root")
		_, enableErr := client.AuthEnable(t.Context())
		require.NoError(t, errors.Join(roleErr, userErr, grantErr, enableErr))
	case withReplica:
		r.Restart(r.PrepareReplica())
	case withStandby:
		r.standby = harness.Start(t, harness.Dolmen, harness.Options{
			Args: []string{"--standby-of=http://" + strings.Join(r.Endpoints(), ",http://")}, Timeout: patience,
		})
	}
	return r
}

func (r *trial) run() {
	client := connect(r.t, r.files, r.Members[:r.voters]...)
	r.ledger.fill(r.t, client, 500)
	for i, m := range r.Members { // each gets tables
		m.Stop()
		r.Restart(i)
		m.MayEnd = true
	}
	stopLoad := r.ledger.load(r.t, client, 1000)

	// The sound voter lags, so only the logs of the damaged ones have the last writes.
	sound := r.random.IntN(r.voters)
	r.interrupt(sound)
	r.ledger.fill(r.t, client, 10*r.random.IntN(10))
	var victims []int
	for i := range r.Members {
		if i != sound {
			victims = append(victims, i)
			r.interrupt(i)
		}
	}
	r.damage(victims)

	// One start of the source is interrupted too. Each makes the others fetch all of its files
	// anew, which they do three times a day.
	for _, i := range slices.Concat(victims, victims, victims, []int{sound}) {
		r.supervise()
		r.awaitStep(i)
		r.interrupt(i)
	}

	r.awaitData()
	stopLoad()
	r.awaitData()
	r.checkResult(victims[0])
}

// interrupt stops a member, kills it, or cuts its power.
func (r *trial) interrupt(i int) {
	m := r.Members[i]
	switch way := r.random.IntN(5); {
	case way == 0 && strings.Contains(m.Log(), harness.ReadyLine):
		m.Process().Stop(patience) // it may end by itself meanwhile
		m.Kill()
	case way <= 2 || i >= len(r.disks):
		m.Kill()
	default:
		require.NoError(r.t, r.disks[i].CutPower())
		m.Kill()
		require.NoError(r.t, errors.Join(r.disks[i].Unmount(), r.disks[i].Mount()))
	}
}

func (r *trial) damage(victims []int) {
	for n, i := range victims {
		all := listDamages()
		d := all[min(n, 1)*r.random.IntN(len(all))]
		r.t.Logf("%s gets %s", r.Members[i].Name, d.name)
		require.NoError(r.t, d.apply(findFiles(r.t, r.Members[i].DataDir), r.random))
		if i < len(r.disks) {
			require.NoError(r.t, r.disks[i].Sync())
		}
	}
}

// supervise starts the members that do not run, as systemd would.
func (r *trial) supervise() {
	for i, m := range r.Members {
		if last, died := m.Died(); died {
			exit, _ := errors.AsType[*exec.ExitError](m.Wait())
			require.NotNil(r.t, exit, "%s has ended without an error:\n%s", m.Name, last)
			require.NotEqual(r.t, permanentStatus, exit.ExitCode(), "%s has given up:\n%s", m.Name, last)
		}
		if !m.IsRunning() {
			r.StartNoWait(i)
		}
	}
}

// awaitStep waits a short while for a random step of a member's repair, and then for a moment more.
func (r *trial) awaitStep(i int) {
	steps := []string{"fetching the files of another member", "fetched the files of another member", repairedLine}
	step, delay := steps[r.random.IntN(len(steps))], time.Duration(r.random.IntN(20_000))*time.Microsecond

	end, hasReached := time.Now().Add(time.Second), false
	for time.Now().Before(end) && deadline.Sleep(r.t.Context(), time.Millisecond) {
		if !hasReached && strings.Contains(r.Members[i].Log(), step) {
			end, hasReached = time.Now().Add(delay), true
		}
	}
}

// awaitData waits until each member has the writes that were acknowledged so far.
func (r *trial) awaitData() {
	members, keys := slices.Clone(r.Members), r.ledger.list()
	if r.standby != nil {
		members = append(members, r.standby)
	}

	for _, m := range members {
		client := connect(r.t, r.files, m)
		err := errors.New("not checked")
		ctx, cancel := context.WithTimeout(r.t.Context(), patience)
		for err != nil && deadline.Sleep(ctx, 100*time.Millisecond) {
			r.supervise()
			err = checkData(r.t.Context(), client, keys)
		}
		cancel()
		require.NoError(r.t, err, m.Name)
	}
}

// checkResult checks that the members agree, and that the backup has survived.
func (r *trial) checkResult(repaired int) {
	require.Contains(r.t, r.Members[repaired].AllLogs(), repairedLine)
	client := connect(r.t, r.files, r.Members...)
	require.EventuallyWithT(r.t, func(c *assert.CollectT) {
		hashes := map[uint32]bool{}
		for _, m := range r.Members {
			res, err := client.HashKV(r.t.Context(), m.URL(), 0)
			require.NoError(c, err)
			hashes[res.Hash] = true
		}
		require.Len(c, hashes, 1)
	}, patience, 100*time.Millisecond)

	if r.archive != "" {
		out, err := runCommand(r.t, "backup", "now", "--endpoints="+r.Members[0].URL())
		require.NoError(r.t, err, out)
		out, err = runCommand(r.t, "backup", "verify", r.archive)
		require.NoError(r.t, err, out)
	}
}
