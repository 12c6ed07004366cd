//go:build outages

package operator

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// way is a way to end the access of a tenant.
type way struct {
	// withdrawal is the command. NAME stands for the tenant.
	withdrawal string
	// outlastsRestore is true if a restore of an earlier state from the archive must not undo it.
	outlastsRestore bool
}

// addTenant creates the user of a tenant, whose password is its name.
const addTenant = "dolmen ctl user add NAME:NAME\ndolmen ctl user grant-role NAME app"

// listWays returns the ways to end access that a set-up has, by name.
func (s setup) listWays() map[string]way {
	ways := map[string]way{}
	if s.users {
		ways["password"] = way{withdrawal: "dolmen ctl user passwd NAME --interactive=false <<<changed"}
		ways["role"] = way{withdrawal: "dolmen ctl user revoke-role NAME app"}
		ways["user"] = way{withdrawal: "dolmen ctl user delete NAME"}
	}
	if s.users && s.clusterKey {
		// The name is given out again, even with its password. Only the deletion's revocation then
		// keeps the old certificate out.
		ways["reused-name"] = way{withdrawal: "dolmen ctl user delete NAME\n" + addTenant}
	}
	if s.clusterKey {
		ways["certificate"] = way{withdrawal: "dolmen certs revoke NAME", outlastsRestore: true}
	}
	return ways
}

// listWithdrawals returns a mishap for each way to end access.
func listWithdrawals(s setup) table {
	rows := table{}
	for name := range s.listWays() {
		rows[name] = func(o *operator) { o.withdraw(o.admit(name)) }
	}
	return rows
}

// listAccountWork returns what scripts do to users and roles at each run. None of it changes
// anyone's access.
func listAccountWork(setup) table {
	rows := table{}
	for name, commands := range map[string]string{
		"same-password": "dolmen ctl user passwd app --interactive=false <<<" + appPassword,
		"same-role":     "dolmen ctl user grant-role app app",
		"same-file":     "dolmen auth export >access.yaml\ndolmen auth apply access.yaml --prune --yes",
		"unused-roles": "dolmen ctl role list | grep -vx -e root -e app |\n" +
			`while read -r role; do dolmen ctl role delete "$role" || true; done`,
	} {
		rows[name] = func(o *operator) { o.withoutDisturbing(func() { o.must(o.contact(), commands) }) }
	}
	return rows
}

// withoutDisturbing runs a change of access beside a client whose own access stays. That client
// must see no error, and its watch must stay open.
func (o *operator) withoutDisturbing(change func()) {
	o.t.Helper()
	q := o.startQuietClient(o.contact())
	defer q.client.close()
	watch := o.openWatch(q.client)
	defer watch.cancel()

	change()
	if err := errors.Join(q.finish(2), context.Cause(watch.open)); err != nil {
		o.complain(endedAccess, "a client whose access has not changed is disturbed: %v", err)
	}
}

// tenant is a client of another team, whose access is going to end.
type tenant struct {
	way
	name  string
	login login
}

// admit creates a tenant, whose access will end in the way with a name.
func (o *operator) admit(wayName string) *tenant {
	return o.admitAs(o.newName("lost-"+wayName+"-"), wayName)
}

// admitAs is admit for a tenant with a given name.
func (o *operator) admitAs(name, wayName string) *tenant {
	t := &tenant{way: o.listWays()[wayName], name: name}
	t.withdrawal = strings.ReplaceAll(t.withdrawal, "NAME", t.name)

	certificate := appCertificate
	if o.clusterKey {
		certificate = t.name
		o.must(o.contact(), "dolmen certs client --no-user --out-dir="+o.keyDir+" "+t.name)
	}
	if o.users {
		o.must(o.contact(), strings.ReplaceAll(addTenant, "NAME", t.name))
	}
	t.login = o.loginAs(t.name, t.name, certificate)

	// A standby copies users a moment later.
	for place, c := range o.dialEverywhere(t.login) {
		o.await(endedAccess, func() error { return wrap(t.name+" has no access at "+place, readAny(c)) })
		c.close()
	}
	return t
}

// admitAny is admit with a random way, and prefers one that outlasts a restore. It returns nil if
// the set-up has no way.
func (o *operator) admitAny() *tenant {
	ways := o.listWays()
	names := slices.Sorted(maps.Keys(ways))
	if len(names) == 0 {
		return nil
	}
	i := slices.IndexFunc(names, func(name string) bool { return ways[name].outlastsRestore })
	if i >= 0 && o.chance(2) {
		return o.admit(names[i])
	}
	return o.admit(names[o.random.IntN(len(names))])
}

// dialEverywhere returns a client for each machine that serves clients, and one for the JSON API.
func (o *operator) dialEverywhere(l login) map[string]*client {
	url := o.url(o.contact().Address, 2379)
	clients := map[string]*client{jsonDoor: dialJSON(func() string { return url }, l)}
	for _, m := range o.entrances() {
		clients[o.describe(m)] = o.dial(m, l)
	}
	return clients
}

// describe returns the name of a machine with its role.
func (o *operator) describe(m *machine) string {
	switch {
	case m == o.proxy:
		return proxyDoor + " " + m.Name
	case m == o.readReplica:
		return replicaDoor + " " + m.Name
	case slices.Contains(o.standby, m):
		return standbyDoor + " " + m.Name
	}
	return "the voter " + m.Name
}

// readAny sends the read that a member checks least: a serializable one.
func readAny(c *client) error {
	_, err := c.list(appPrefix+"none/", true)
	return err
}

func wrap(text string, err error) error {
	if err != nil {
		return fmt.Errorf("%s: %w", text, err)
	}
	return nil
}

// withdraw ends the access of a tenant that has a connection, a token and a watch at each door.
func (o *operator) withdraw(t *tenant) {
	o.t.Helper()
	clients, watches := o.dialEverywhere(t.login), map[string]*watch{}
	for place, c := range clients {
		defer c.close()
		watches[place] = o.openWatch(c)
		defer watches[place].cancel()
	}

	o.withoutDisturbing(func() { o.must(o.contact(), t.withdrawal) })
	err := poll(statusPatience, func() error {
		for place, w := range watches {
			if w.open.Err() == nil {
				return fmt.Errorf("%s still has its watch at %s", t.name, place)
			}
		}
		return t.findOpenDoor(clients)
	})
	if err != nil {
		o.complain(endedAccess, "%v", err)
	}
	o.withdrawn = append(o.withdrawn, t)
}

// findOpenDoor returns an error if one of the tenant's clients can read.
func (t *tenant) findOpenDoor(clients map[string]*client) error {
	for place, c := range clients {
		if readAny(c) == nil {
			return fmt.Errorf("%s can still read at %s", t.name, place)
		}
	}
	return nil
}

// checkWithdrawn lets each tenant whose access has ended try all doors again. It forgets a tenant
// that gets in, so that only the guilty step fails.
func (o *operator) checkWithdrawn() {
	o.t.Helper()
	o.withdrawn = slices.DeleteFunc(o.withdrawn, func(t *tenant) bool {
		clients := o.dialEverywhere(t.login)
		err := t.findOpenDoor(clients)
		for _, c := range clients {
			c.close()
		}
		if err != nil {
			o.complain(endedAccess, "%v", err)
		}
		return err != nil
	})
}
