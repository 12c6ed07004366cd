//go:build outages

package operator

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// The names of the two clusters. Production is the cluster of the plan.
const (
	production = "production"
	staging    = "staging"
)

// shopPrefix is the prefix of the keys that the operator exports and imports.
const shopPrefix = "/shop/"

// neighbour is one of two clusters that share the target of the backup, the names of users, and the
// operator's shell. That shell is on a machine of production, and has its credentials.
type neighbour struct {
	*operator
	name string
	// flags lead a command from the shell to the cluster.
	flags string

	// The cluster must keep the following until a command is meant to change them. keys is nil
	// after a failed check, so that only the guilty step fails.
	keys    map[string]string // those below shopPrefix
	tenants []*tenant
	state   backupPoint
	// isStateVerified saves a test restore after the commands that do not reach the archive.
	isStateVerified bool
}

// listNeighbourWork returns each command that deletes or withdraws something, aimed at each of the
// two clusters.
func listNeighbourWork(s setup) table {
	rows := table{}
	add := func(name string, work func(o *operator, aimed, other *neighbour), aims ...string) {
		for _, aim := range aims {
			rows[name+"/"+aim] = func(o *operator) {
				aimed, other := o.prepareNeighbours()
				if aim == staging {
					aimed, other = other, aimed
				}
				work(o, aimed, other)
			}
		}
	}

	add("prune", (*operator).pruneArchive, production, staging)
	add("import", (*operator).importAndUndo, production, staging)
	add("import-one-key", (*operator).importOneKey, production, staging)
	add("import-without-slash", (*operator).importWithoutSlash, production, staging)
	add("import-empty-context", (*operator).importWithEmptyContext, staging)
	add("apply", (*operator).applyOtherAccess, production, staging)
	add("apply-off", (*operator).turnAuthenticationOff, staging)
	add("revoke", (*operator).revokeSharedName, staging)
	add("fetch", (*operator).restoreFetched, production, staging)
	if s.clusterKey {
		add("revoke", (*operator).revokeSharedName, production)
	}
	if !s.clusterKey && !s.users {
		add("apply-on", (*operator).applyWithoutAdministrator, production)
	}
	return rows
}

// workBesideNeighbour plays all rows of listNeighbourWork in a random order.
func (o *operator) workBesideNeighbour() {
	rows := listNeighbourWork(o.setup)
	for _, name := range shuffle(slices.Collect(maps.Keys(rows)), fmt.Sprint(o.seed)) {
		began := time.Now()
		o.site.Note("-- %s, at %s", name, began.UTC().Format(time.TimeOnly))
		o.step = stepNeighbour + ":" + step(name)
		rows[name](o)
		o.checkNeighbours()
		o.t.Logf("  %s: %.0f s", name, time.Since(began).Seconds())
	}
	o.checkNightlyJob()
}

// prepareNeighbours returns production and staging, each with something to lose. The first call
// founds staging.
func (o *operator) prepareNeighbours() (first, second *neighbour) {
	if o.neighbours == nil {
		o.checkRecorded(o.witness) // while its revision is that of only one cluster
		o.neighbours = []*neighbour{{operator: o, name: production}, o.foundStaging()}
	}

	o.witness = witness{} // a row may discard it, and the saved states take its place

	for _, n := range o.neighbours {
		if n.keys != nil {
			continue
		}
		// The prefix itself is a key too, like a folder in Consul.
		n.keys = map[string]string{shopPrefix: "", shopPrefix + "owner": n.name, shopPrefix + n.name: "only here"}
		commands := "dolmen ctl del --prefix " + shopPrefix
		for key, value := range n.keys {
			commands += fmt.Sprintf("\ndolmen ctl put %s %s", key, site.Quote(value))
		}
		n.must(n.contact(), commands)

		n.tenants = []*tenant{{name: "app", login: n.appLogin()}}
		n.saveState()
	}
	return o.neighbours[0], o.neighbours[1]
}

// foundStaging founds a cluster of one member as backup.md says, and gives the shell a context for
// it.
func (o *operator) foundStaging() *neighbour {
	s := setup{formation: byJoin, backup: o.backup, members: 1, tls: true, clusterKey: true, users: true}
	n := &neighbour{operator: newOperator(o.session, s, staging), name: staging, flags: " --context=" + staging}
	n.recipient, n.temporary = o.recipient, settings{"IGNORE_EXISTING_BACKUP": "true"}
	n.formCluster()

	m := n.contact()
	n.temporary = nil
	n.configure(m, n.commonSettings(), n.foundingSettings(m, n.members))

	o.must(o.contact(), fmt.Sprintf(`mkdir -p .config/dolmen/contexts
printf '%%s\n' ETCDCTL_ENDPOINTS=%s 'DOLMEN_CLUSTER_KEY=~/%s/cluster.key' >.config/dolmen/contexts/%s.env`,
		n.url(m.Address, 2379), n.keyDir, staging))
	return n
}

// saveState chooses the present state as the one that must stay restorable.
func (n *neighbour) saveState() {
	n.saveBackup(n.contact()) // a new timeline has no state yet
	n.writeMany(n.contact(), 1)
	n.state, n.isStateVerified = n.saveBackup(n.contact()), false
}

// checkNeighbours checks that both clusters have all that no command was meant to take away.
func (o *operator) checkNeighbours() {
	o.t.Helper()
	for _, n := range o.neighbours {
		if n.keys == nil {
			continue
		}
		err := poll(statusPatience, func() error {
			return errors.Join(n.findKeys(), n.findAccess(), o.administer(n))
		})
		if !n.isStateVerified {
			err = errors.Join(err, o.findState(n))
		}
		n.isStateVerified = true
		if err != nil {
			n.keys = nil
			o.complain(sparedOther, "in %s, %v", n.name, err)
		}
	}
}

func (n *neighbour) findKeys() error {
	due := n.ledger.dueKeys()
	found, loadErr := readLoad(n.contact())
	keys, err := readValues(n.contact(), shopPrefix)
	if err := errors.Join(loadErr, err); err != nil {
		return fmt.Errorf("the keys cannot be read: %w", err)
	}
	if !maps.Equal(keys, n.keys) {
		return fmt.Errorf("the keys should be %q, but are %q", n.keys, keys)
	}
	return compareKeys(due, found)
}

func (n *neighbour) findAccess() (all error) {
	for _, t := range n.tenants {
		c := n.dial(n.contact(), t.login)
		all = errors.Join(all, wrap(t.name+" has lost its access", readAny(c)))
		c.close()
	}
	return all
}

// findState returns an error unless the archive restores the saved state of a cluster.
func (o *operator) findState(n *neighbour) error {
	job := o.contact().Peek(fmt.Sprint(o.verifyCommand(), " --line=", n.state.timeline, " --at=", n.state.revision))
	return wrap("a state can no longer be restored: "+job.Output(), job.Wait())
}

// administer returns an error unless the shell can act as a cluster's administrator, and
// authentication is as the set-up says.
func (o *operator) administer(n *neighbour) error {
	job := o.contact().Peek("dolmen ctl user list" + n.flags + " && dolmen ctl auth status" + n.flags)
	if job.Wait() != nil {
		return errors.New("no administrator can act: " + job.Output())
	}
	if !strings.Contains(job.Output(), fmt.Sprint("Authentication Status: ", n.users)) {
		return errors.New("authentication has been switched: " + job.Output())
	}
	return nil
}

// pruneArchive removes the old states of one cluster, without saying which one unless the command
// asks.
func (o *operator) pruneArchive(aimed, _ *neighbour) {
	// A state expires only if a later full snapshot is older than the period.
	for _, n := range o.neighbours {
		n.saveState()
		n.writeMany(n.contact(), 1)
		o.must(o.contact(), "dolmen backup now"+n.flags)
	}
	o.must(o.contact(), "sleep 3")
	for _, n := range o.neighbours {
		n.writeMany(n.contact(), 1)
		n.saveBackup(n.contact())
	}

	prune := "dolmen backup prune " + archiveDir + " --keep 1s --yes"
	if job := o.contact().Run(prune); job.Wait() != nil {
		choice := "--cluster=" + aimed.state.cluster
		o.requireAdvice("prune", job.Output(), choice)
		o.must(o.contact(), prune+" "+choice)
	}
	if o.findState(aimed) == nil {
		o.complain(goodAdvice, "prune has left the expired revision %d of %s", aimed.state.revision, aimed.name)
	}
	aimed.saveState()
}

// export exports keys of a cluster, and returns the command that imports them with --prune.
func (o *operator) export(n *neighbour, keys string) (importCommand string) {
	file := o.newName("keys") + ".json"
	o.must(o.contact(), "dolmen export "+keys+" -o "+file+n.flags)
	return "dolmen import " + file + " --prune --overwrite --yes"
}

// importAndUndo replaces the keys of a cluster by those of the other, and takes that back with the
// printed command.
func (o *operator) importAndUndo(aimed, other *neighbour) {
	output := o.must(o.contact(), o.export(other, "--prefix "+shopPrefix)+" --prefix "+shopPrefix+aimed.flags)
	if keys, err := readValues(aimed.contact(), shopPrefix); err == nil && !maps.Equal(keys, other.keys) {
		o.complain(goodAdvice, "the import has left %q in %s instead of %q", keys, aimed.name, other.keys)
	}

	const undoPattern = `take that back, type:\n +(.*)`
	o.requireAdvice("import", output, undoPattern)
	o.must(o.contact(), withPassword(lastMatch(undoPattern, output)+" --yes"))
}

// importOneKey restores a prefix from an export for which --prefix was forgotten.
func (o *operator) importOneKey(aimed, _ *neighbour) {
	o.contact().Run(o.export(aimed, shopPrefix) + " --prefix " + shopPrefix + aimed.flags) // it may refuse
}

// importWithoutSlash copies the other cluster's keys, and forgets the end of their prefix.
func (o *operator) importWithoutSlash(aimed, other *neighbour) {
	keys := "--prefix " + strings.TrimSuffix(shopPrefix, "/")
	if o.contact().Run(o.export(other, keys)+" "+keys+" --to-prefix "+shopPrefix+aimed.flags).Wait() == nil {
		aimed.keys = other.keys
	}
}

// importWithEmptyContext restores a prefix by a script whose variable for the context is not set.
func (o *operator) importWithEmptyContext(aimed, _ *neighbour) {
	o.contact().Run("DOLMEN_CONTEXT=$STAGE " + o.export(aimed, "--prefix "+shopPrefix) + " --prefix " + shopPrefix)
}

// revokeSharedName lets a tenant with the same name into both clusters, and revokes its certificate
// in one.
func (o *operator) revokeSharedName(aimed, other *neighbour) {
	name := o.newName("team")
	other.tenants = append(other.tenants, other.admitAs(name, "certificate"))
	t := aimed.admitAs(name, "certificate")
	o.must(o.contact(), t.withdrawal+aimed.flags)

	c := aimed.dial(aimed.contact(), t.login)
	defer c.close()
	o.await(endedAccess, func() error { return t.findOpenDoor(map[string]*client{aimed.name: c}) })
	aimed.withdrawn = append(aimed.withdrawn, t)
}

// exportAccess exports the users of a cluster to a file that turns authentication on or leaves it
// off. It returns the command that applies the file.
func (o *operator) exportAccess(n *neighbour, isOn bool) (applyCommand string) {
	file, value := o.newName("access")+".yaml", map[bool]string{true: "on", false: "off"}[isOn]
	o.must(o.contact(), "dolmen auth export"+n.flags+" >"+file)
	o.must(o.contact(), "sed -i 's/^authentication: .*/authentication: "+value+"/' "+file)
	return "dolmen auth apply " + file + " --yes"
}

// applyOtherAccess gives a cluster the users of the other, which has revoked a name that both have.
func (o *operator) applyOtherAccess(aimed, other *neighbour) {
	if other.clusterKey {
		o.revokeSharedName(other, aimed)
	}
	o.must(o.contact(), o.exportAccess(other, aimed.users)+aimed.flags)
}

// applyWithoutAdministrator applies a file that turns authentication on, although neither a
// password nor the shell's certificate is that of an administrator.
func (o *operator) applyWithoutAdministrator(aimed, other *neighbour) {
	o.contact().Run(o.exportAccess(other, true) + aimed.flags) // it may refuse
	if err := o.administer(aimed); err != nil {
		o.violate(sparedOther, "in %s, %v", aimed.name, err)
	}
}

// turnAuthenticationOff opens a cluster for a moment, with the command that `auth apply` prints.
func (o *operator) turnAuthenticationOff(aimed, other *neighbour) {
	const disablePattern = "(dolmen ctl auth disable[^`\n]*)"
	output := o.contact().Run(o.exportAccess(aimed, false) + aimed.flags).Output()
	o.requireAdvice("auth apply", output, disablePattern)
	o.must(o.contact(), lastMatch(disablePattern, output))

	if err := o.administer(other); err != nil {
		o.violate(sparedOther, "in %s, %v", other.name, err)
	}
	if o.administer(aimed) == nil {
		o.complain(goodAdvice, "the advice has left authentication on in %s: %s", aimed.name, output)
	}
	o.must(o.contact(), "dolmen ctl auth enable"+aimed.flags)
}

// restoreFetched returns a cluster to an earlier state through a snapshot file. A certificate that
// was revoked after that state must stay so.
func (o *operator) restoreFetched(aimed, other *neighbour) {
	aimed.isStateVerified, other.isStateVerified = false, false

	var t *tenant
	if aimed.clusterKey {
		t = aimed.admit("certificate")
	}
	point := aimed.prepareRollback(aimed.contact(), t).point
	aimed.saveBackup(aimed.contact()) // so that the archive knows what has happened since

	var identity string
	if o.backup == encryptedBackup {
		identity = " --identity key.txt"
	}
	file := o.newName("fetched") + ".db"
	output := o.must(o.contact(), fmt.Sprintf("dolmen backup fetch %s --line=%s --at=%s -o %s%s", archiveDir,
		point.timeline, point.at, file, identity))
	const restorePattern = `Make a member from it with: (.*)`
	o.requireAdvice("fetch", output, restorePattern)
	o.must(o.contact(), lastMatch(restorePattern, output)+"\nrm -r new.etcd")

	point.file = file + identity
	aimed.restoreAll(point)
	aimed.awaitServing(aimed.members...)
	if aimed.operator == o { // only production has the application's clients
		o.tendDoors()
		o.resumeClients()
	}
	aimed.checkRepaired()
	aimed.checkWithdrawn()
	aimed.tidyUp()
}
