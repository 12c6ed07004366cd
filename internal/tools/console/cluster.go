package console

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"unicode"

	"go.etcd.io/etcd/api/v3/authpb"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/telemetry"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/folders"
)

// Status is the output of "dolmen status".
type Status struct {
	Rows      [][]string // the table of the members. The first row has the heads of the columns
	Problems  []Problem  // those to solve first come first
	Cluster   *diagnosis.Cluster
	Command   string               // prints the status
	Tolerance *diagnosis.Tolerance // may be nil
	// IsTenant says that the user is known to be no administrator. Prefixes then has only its own.
	IsTenant bool
	Prefixes *protocol.PrefixPage // nil if members tell none
	// Unchecked has the members that run, but which the console of a member cannot ask in full.
	Unchecked []*diagnosis.Member

	// Findings is Problems as pages show them: a problem of many learners appears once.
	Findings []Problem
	// Unlisted and Troubled are as in diagnosis.Summary. The overview only counts these learners.
	Unlisted []*diagnosis.Member
	Troubled int
}

// Problem is a fault of the cluster, with its remedy.
type Problem struct {
	Key, Severity             string // as in diagnosis.Problem
	Member                    string // its name or ID, empty if the whole cluster has the problem
	Sentence, Advice, Command string // Command may be empty
	IfLostAdvice, IfLost      string // as in diagnosis.Text
}

// membersPage is the body of the page with the table of the members.
type membersPage struct {
	*Status
	Heads     []string
	Members   []memberRow
	Tolerance *toleranceLine
}

// memberRow is a row of that table. State replaces most cells of a member that does not answer.
type memberRow struct {
	Level, State, Name string
	Cells              []string // without the name
	Later              []string // the cells after State
}

// toleranceLine says whether the cluster survives the next failure.
type toleranceLine struct {
	Level, Text string
	Limits      string // in English
}

func (r *reader) readCluster(ctx context.Context) (page, error) {
	p := page{Title: "Members", Section: "cluster", Command: r.cluster.Command("status")}
	found, err := r.cluster.ReadStatus(ctx, false)
	if err != nil {
		return p, err
	}

	body := membersPage{Status: found, Tolerance: r.describeTolerance(found.Tolerance)}
	isNote := func(p Problem) bool { return p.Severity == diagnosis.Note }
	problems := slices.DeleteFunc(slices.Clone(found.Problems), isNote)
	for i, cells := range found.Rows {
		if i == 0 {
			body.Heads = cells
			continue
		}
		m := found.Cluster.Members[i-1]
		card := r.describeMember(m, problems, slices.Contains(found.Unchecked, m))
		row := memberRow{Level: card.Level, Name: cells[0], Cells: cells[1:]}
		if m.Error != "" { // the other cells have nothing to say
			row.State, row.Cells, row.Later = card.State, cells[1:2], cells[diagnosis.IDColumn:]
		}
		body.Members = append(body.Members, row)
	}
	p.Body, p.IsTenant = body, found.IsTenant
	return p, nil
}

// describeTolerance returns nil if the voters are unknown.
func (l language) describeTolerance(t *diagnosis.Tolerance) *toleranceLine {
	if t == nil || t.Voters == 0 {
		return nil
	}

	line := &toleranceLine{Limits: display.ReplaceUnprintable(strings.Join(t.Limits, "; "))}
	switch {
	case t.IsCertain || t.Failures == t.Possible:
		line.Text = l.say("Failure tolerance: %d.", t.Failures)
		if t.Failures < t.Possible {
			line.Level = levelWarning
		}
	case t.IfLinked > t.Failures:
		line.Text = l.say("Failure tolerance: %d if the followers reach each other.", t.IfLinked)
	case t.Failures > 0:
		line.Text = l.say("Failure tolerance: at least %d.", t.Failures)
	default:
		line.Text = l.say("Failure tolerance: unknown.")
	}

	names := slices.Clone(t.MayStop)
	if t.StoppableLearners > 0 {
		names = append(names, l.say("%d learners", t.StoppableLearners))
	}
	if t.StoppableReplicas > 0 {
		names = append(names, l.say("%d read replicas", t.StoppableReplicas))
	}
	stoppable := display.ReplaceUnprintable(strings.Join(names, ", "))
	line.Text += " " + l.say("Safe to stop, one at a time: %s.", cmp.Or(stoppable, l.say("none")))
	return line
}

// loadPage is the body of the page with the requests of the last minute.
type loadPage struct {
	*telemetry.TopPage
	Busiest []busiestTable
	Notable []notableTable
}

// busiestTable lists the names with the most requests.
type busiestTable struct {
	Title string
	Rows  []busiestRow
}

// busiestRow is a name with its requests and bytes per second.
type busiestRow struct {
	Name     link
	Requests string
	Bytes    int64
}

// notableTable lists single requests.
type notableTable struct {
	Title string
	Rows  []notableRow
}

// notableRow is a request with the name of its key or range.
type notableRow struct {
	telemetry.RequestStats
	Name string
}

// describeRequests returns the rows for the first requests of a list.
func (r *reader) describeRequests(all []telemetry.RequestStats) (rows []notableRow) {
	for _, s := range all[:min(len(all), loadRows)] {
		key, end := cmp.Or(string(s.KeyBytes), s.Key), cmp.Or(string(s.EndBytes), s.End)
		row := notableRow{s, "-"}
		if key != "" || end != "" {
			row.Name = r.describeRange(folders.ParseRange(key, end)).Text
		}
		rows = append(rows, row)
	}
	return rows
}

// loadRows is how many rows each table of a loadPage has.
const loadRows = 10

// readLoad returns the page with the busiest names and the slowest and largest requests, as "dolmen
// top" shows them.
func (r *reader) readLoad(ctx context.Context) (page, error) {
	p := page{Title: "Load", Section: "cluster", Command: r.cluster.Command("top")}
	top, err := r.cluster.ReadTop(ctx)
	if err != nil {
		return markUntold(p, err) // if the members withhold the data, the page says why
	}

	// The rows show requests and bytes per second. top.Seconds is 0 if the counting has just begun.
	body, seconds := loadPage{TopPage: top}, max(top.Seconds, 1)
	for _, list := range []struct {
		Title            string
		stats            []telemetry.NameStats
		namesArePrefixes bool
	}{
		{Title: "Busiest prefixes", stats: top.Prefixes, namesArePrefixes: true},
		{Title: "Busiest clients", stats: top.Clients},
		{Title: "Busiest users", stats: top.Users},
		{Title: "Busiest methods", stats: top.Methods},
	} {
		table := busiestTable{Title: list.Title}
		for _, s := range list.stats[:min(len(list.stats), loadRows)] {
			name := link{Text: display.QuoteUnprintable(s.Name)}
			// A prefix links to its keys, unless the member has replaced unprintable bytes in it.
			// Such a name is no longer the real prefix.
			if list.namesArePrefixes && !strings.ContainsRune(s.Name, unicode.ReplacementChar) {
				name.Address = r.address("keys", "prefix", s.Name)
			}
			table.Rows = append(table.Rows,
				busiestRow{name, fmt.Sprintf("%.1f", float64(s.Requests)/float64(seconds)), s.Bytes / seconds})
		}
		body.Busiest = append(body.Busiest, table)
	}
	top.Holders = top.Holders[:min(len(top.Holders), loadRows)]
	body.Notable = []notableTable{
		{Title: "Slowest requests", Rows: r.describeRequests(top.Slowest)},
		{Title: "Largest responses", Rows: r.describeRequests(top.Largest)},
	}
	p.Body = body
	return p, nil
}

// Backup is the state of the continuous backup.
type Backup struct {
	protocol.BackupStatus
	Member string // the URL of the member that has told the status
	// List is the command that lists all states of the archive, and Fetch the one that writes the
	// newest state to a file.
	List, Fetch string
}

// ListGaps returns the gaps of the archive, each with the restorable states around it.
func (b *Backup) ListGaps() (gaps []protocol.ArchiveRange) {
	for i := 1; b.Listing != nil && i < len(b.Listing.Ranges); i++ {
		if ranges := b.Listing.Ranges; ranges[i].FollowsGap {
			gaps = append(gaps, protocol.ArchiveRange{From: ranges[i-1].To, To: ranges[i].From})
		}
	}
	return gaps
}

func (r *reader) readBackup(ctx context.Context) (page, error) {
	p := page{Title: "Backup", Section: "cluster", Command: r.cluster.Command("backup status")}
	found, err := r.cluster.ReadBackup(ctx)
	if err != nil {
		return markUntold(p, err)
	}
	p.Body = found
	return p, nil
}

// markUntold handles an error in reading the data of the page p. If the members withhold the data,
// because they run etcd or the user is no administrator, it returns p with that reason in p.Error,
// and no error. It returns other errors unchanged.
func markUntold(p page, err error) (page, error) {
	if !errors.Is(err, ErrNotDolmen) && !errors.Is(err, ErrNotAdministrator) {
		return p, err
	}
	p.Error = err.Error()
	if p.IsTenant = errors.Is(err, ErrNotAdministrator); p.IsTenant {
		p.Command = ""
	}
	return p, nil
}

// maxUsers and maxRoles bound the lists of a page.
const maxUsers, maxRoles = 100, 100

// rootRole may do everything. It needs no permissions, and users can have it although it was never
// added.
const rootRole = "root"

// usersPage is the body of the page with users and roles.
type usersPage struct {
	IsOff                bool // authentication is off, so that all clients may do everything
	IsLimited            bool // only the signed-in user and the roles of this user are shown
	Users                []userRow
	Roles                []roleRow
	MoreUsers, MoreRoles int
}

// userRow is a user with the names of the roles, and with the permissions of those roles that are
// on the page.
type userRow struct {
	Name        string
	Roles       []string
	Permissions []permission
}

// roleRow is a role with its permissions.
type roleRow struct {
	Name        string
	Permissions []permission
}

// permission is an access, such as "read", to keys.
type permission struct {
	Access string
	Keys   link
}

// readUsers returns the page with up to maxUsers users and maxRoles roles. A user that may not list
// them sees only itself and its roles.
func (r *reader) readUsers(ctx context.Context) (page, error) {
	p := page{Title: "Users and roles", Section: "users", Command: r.cluster.Command("ctl user list")}
	c := r.cluster.API()
	var body usersPage
	if status, err := c.AuthStatus(ctx); err == nil { // users without the role root may not be allowed to ask
		body.IsOff = !status.Enabled
	}

	var users, roles []string
	all, err := c.UserList(ctx)
	switch {
	case err == nil:
		list, err := c.RoleList(ctx)
		if err != nil {
			return p, err
		}
		users, roles = all.Users, list.Roles
	case c.Username != "" && isDenied(err):
		// Show only the signed-in user. The next loop finds the roles of this user.
		body.IsLimited = true
		users = []string{c.Username}
		p.Command = r.cluster.Command("ctl user get", c.Username)
	default:
		return p, err
	}

	shownUsers := users[:min(len(users), maxUsers)]
	body.MoreUsers = len(users) - len(shownUsers)
	for _, name := range shownUsers {
		user, err := c.UserGet(ctx, name)
		if err != nil {
			return p, err
		}
		body.Users = append(body.Users, userRow{Name: name, Roles: user.Roles})
		if body.IsLimited {
			roles = user.Roles
		}
	}

	shownRoles := roles[:min(len(roles), maxRoles)]
	body.MoreRoles = len(roles) - len(shownRoles)
	for _, name := range shownRoles {
		role, err := c.RoleGet(ctx, name)
		if err != nil {
			return p, err
		}
		body.addRole(roleRow{name, r.describePermissions(name, role.Perm, body.IsLimited)})
	}

	// The page always shows the role root if a shown user has it. shownRoles may lack it, because
	// users can have this role although it was never added to the cluster, or because of maxRoles.
	hasRoot := func(user userRow) bool { return slices.Contains(user.Roles, rootRole) }
	if !slices.Contains(shownRoles, rootRole) && slices.ContainsFunc(body.Users, hasRoot) {
		body.addRole(roleRow{rootRole, r.describePermissions(rootRole, nil, body.IsLimited)})
	}
	p.Body = body
	return p, nil
}

// addRole adds a role, and its permissions to the users that have it.
func (p *usersPage) addRole(role roleRow) {
	p.Roles = append(p.Roles, role)
	for i, user := range p.Users {
		if slices.Contains(user.Roles, role.Name) {
			p.Users[i].Permissions = append(user.Permissions, role.Permissions...)
		}
	}
}

// describePermissions returns the permissions of a role as the page shows them. granted has those
// that the cluster lists for the role. It is ignored for the role root, which may read and write
// all keys. areOwn says that the role is one of the user's, who is no administrator.
func (r *reader) describePermissions(role string, granted []*authpb.Permission, areOwn bool) (described []permission) {
	access := map[authpb.Permission_Type]string{
		authpb.READ:      r.say("read"),
		authpb.WRITE:     r.say("write"),
		authpb.READWRITE: r.say("read and write"),
	}
	if role == rootRole {
		return []permission{{access[authpb.READWRITE], r.describeRange(folders.Range{})}}
	}
	for _, p := range granted {
		keys := r.describeRange(folders.ParseRange(string(p.Key), string(p.RangeEnd)))
		if areOwn && p.PermType == authpb.WRITE { // the user may not read the keys
			keys.Address = ""
		}
		described = append(described, permission{access[p.PermType], keys})
	}
	return described
}
