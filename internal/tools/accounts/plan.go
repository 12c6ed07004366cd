package accounts

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// ErrLocksOut refuses a plan after which root or the caller would be no administrator.
var ErrLocksOut = errors.New("the changes would lock out an administrator")

// ErrFutureRevocation refuses a revocation that would also cover the certificates of the future.
var ErrFutureRevocation = errors.New("a revocation is dated in the future, so no new certificate would work")

// Options has what a plan depends on, besides the file and the cluster.
type Options struct {
	// Prune removes what the file lacks. Without it, no user loses any access.
	Prune bool

	// Caller is the user that applies the plan. If it is empty while authentication is on, any
	// administrator may be the caller.
	Caller string

	// Passwords has the passwords of the new users and of Outdated, by user.
	Passwords map[string]string
	// Outdated has the existing users that get their password from Passwords.
	Outdated []string

	// HasCertificate is true if the caller has connected with a client certificate.
	HasCertificate bool
	// CertificateUser is the user that a member has shown to take from this certificate, or "".
	CertificateUser string
	// CertificateIssued is when a cluster key has issued it.
	CertificateIssued certs.IssueTime

	// Now is the present time by the fastest clock that is known.
	Now time.Time

	// Revoke returns a revocation of a name's certificates. It is nil if no member enforces one.
	Revoke func(name string) auth.Revocation
}

// Plan has the steps that make a cluster agree with a file.
type Plan struct {
	// Steps grant before they revoke, so a user never loses an access that it has in the end.
	Steps []Step
	// Kept has the further steps that Options.Prune would add.
	Kept []Step
	// Revoked has the added users whose earlier certificates stay revoked.
	Revoked []string
}

// Step is one change.
type Step struct {
	// Text begins with + for an addition, - for a removal, and ~ for a new password.
	Text     string
	requests []request
}

type request func(context.Context, clientv3.Auth) error

// planner collects steps.
type planner struct {
	Options
	have  *Cluster
	want  Set
	steps []Step
}

// NewPlan compares a cluster with a file. Errors: ErrLocksOut; ErrFutureRevocation; a *FileError
// for a role that would not exist.
func NewPlan(have *Cluster, file *File, o Options) (Plan, error) {
	if err := file.checkRoles(have, o.Prune); err != nil {
		return Plan{}, err
	}

	// Such a root can never get a password, and cannot be deleted once authentication is on.
	_, hasRoot := have.Users[auth.RootUser]
	root, isWanted := file.Users[auth.RootUser]
	if isWanted && !hasRoot && root.Password == (Source{}) && !o.HasCertificate {
		return Plan{}, fmt.Errorf("%w: without a password, root needs a client certificate, and this command has none; "+
			"give root password-env or password-file in the file", ErrLocksOut)
	}

	p := &planner{Options: o, have: have, want: file.Set}
	if err := p.addRevocations(); err != nil {
		return Plan{}, err
	}
	p.addRoles()
	p.addUsers()
	additions := len(p.steps)
	p.removeUsers()
	p.removeRoles()

	plan := Plan{Revoked: p.findRevokedUsers()}
	if !o.Prune {
		p.steps, plan.Kept = slices.Clip(p.steps[:additions]), p.steps[additions:]
	} else if err := p.checkAdministrators(); err != nil {
		return Plan{}, err
	}
	p.changePasswords()
	if err := p.enableAuthentication(); err != nil {
		return Plan{}, err
	}
	plan.Steps = p.steps
	return plan, nil
}

// checkRoles returns an error for the first role of a user that would not exist after the plan.
func (f *File) checkRoles(have *Cluster, prune bool) error {
	for _, m := range f.mentions {
		_, inFile := f.Roles[m.role]
		_, inCluster := have.Roles[m.role]
		if !inFile && m.role != auth.RootRole && (prune || !inCluster) {
			text := fmt.Sprintf("the role %q is not defined; add it under roles", m.role)
			return fmt.Errorf("%s: %w", m.origin, &FileError{m.line, text})
		}
	}
	return nil
}

func (p *planner) checkAdministrators() error {
	for _, name := range sortedNames(p.have.Users) {
		mayBeCaller := name == p.Caller || p.Caller == "" && p.have.Authentication == On
		if (name == auth.RootUser || mayBeCaller) && p.have.Users[name].isAdmin() && !p.want.Users[name].isAdmin() {
			return fmt.Errorf("%w; add the user %s with the role root to the file", ErrLocksOut, quote(name))
		}
	}
	return nil
}

func (p *planner) add(text string, requests ...request) {
	p.steps = append(p.steps, Step{text, requests})
}

// addRevocations comes first, so that no revoked certificate works for a user that the plan adds.
// A revocation that the file lacks stays.
func (p *planner) addRevocations() error {
	for _, name := range sortedNames(p.want.Revocations) {
		r := auth.Revocation{Name: name, Time: p.want.Revocations[name]}
		if last, found := p.have.Revocations[name]; found && !last.Before(r.Time) {
			continue
		}
		if r.Time.After(p.Now.Add(certs.ClockTolerance)) {
			return fmt.Errorf("%w; correct the time of %s, which is %s", ErrFutureRevocation, quote(name),
				r.Time.Format(time.RFC3339))
		}
		text := "+ revocation of the certificates for " + quote(name) + " until " + r.Time.Format(time.RFC3339)
		p.add(text, func(ctx context.Context, a clientv3.Auth) error { return errorOf(a.RoleAdd(ctx, r.Role())) })
	}
	return nil
}

// enableAuthentication comes last, because the caller may not have logged in. No plan turns
// authentication off.
func (p *planner) enableAuthentication() error {
	if !p.enablesAuthentication() {
		return nil
	}
	if !p.want.Users[auth.RootUser].isAdmin() && !p.have.Users[auth.RootUser].isAdmin() {
		return fmt.Errorf("%w: authentication needs the user root with the role root; add it to the file", ErrLocksOut)
	}
	if !p.certifiesAdministrator() && !p.setsRootPassword() {
		return fmt.Errorf("%w: no member shows that it will take an administrator from this command's certificate, "+
			"and root may be unable to log in. Use the cluster key; without one, give root password-env or "+
			"password-file, and leave out --keep-passwords. If you are sure that an administrator can log in, "+
			"apply the file with \"authentication: off\", and then run `dolmen ctl auth enable`", ErrLocksOut)
	}
	p.add("+ authentication: on", func(ctx context.Context, a clientv3.Auth) error { return errorOf(a.AuthEnable(ctx)) })
	return nil
}

func (p *planner) enablesAuthentication() bool {
	return p.want.Authentication == On && p.have.Authentication != On
}

// certifiesAdministrator reports whether the caller's certificate will be that of an administrator
// after the plan.
func (p *planner) certifiesAdministrator() bool {
	name := p.CertificateUser
	if at, found := p.want.Revocations[name]; found && p.CertificateIssued.IsRevoked(at, p.Now) {
		return false
	}
	return p.want.Users[name].isAdmin() || (!p.Prune && p.have.Users[name].isAdmin())
}

// setsRootPassword reports whether root is certain to have the file's password after the plan.
func (p *planner) setsRootPassword() bool {
	_, exists := p.have.Users[auth.RootUser]
	return p.want.Users[auth.RootUser].Password != Source{} && (!exists || p.replacesRoot())
}

// replacesRoot reports whether root gets its password by being deleted and added again. A user that
// was added without a password ignores a new one, and a cluster does not tell that while
// authentication is off. The deletion must not revoke root's certificates.
func (p *planner) replacesRoot() bool {
	return p.enablesAuthentication() && !p.certifiesAdministrator() && p.Revoke == nil &&
		slices.Contains(p.Outdated, auth.RootUser)
}

// replaceUser returns the requests that add a user anew, with its password and the roles that it
// has after the plan.
func (p *planner) replaceUser(name string) []request {
	requests := []request{
		func(ctx context.Context, a clientv3.Auth) error { return errorOf(a.UserDelete(ctx, name)) },
		func(ctx context.Context, a clientv3.Auth) error {
			return errorOf(a.UserAdd(ctx, name, p.Passwords[name]))
		},
	}
	roles := p.want.Users[name].Roles
	if !p.Prune {
		roles = slices.Concat(roles, p.have.Users[name].Roles) // a second grant has no effect
	}
	for _, role := range roles {
		requests = append(requests, grantRole(name, role))
	}
	return requests
}

func (p *planner) addRoles() {
	for _, name := range sortedNames(p.want.Roles) {
		have, exists := p.have.Roles[name]
		if !exists {
			p.add("+ role "+quote(name), func(ctx context.Context, a clientv3.Auth) error {
				return errorOf(a.RoleAdd(ctx, name))
			})
		}

		// A grant replaces the access to its range, so it includes the present one.
		want := p.want.Roles[name]
		for _, r := range want.ranges() {
			if added := want[r] &^ have[r]; added != 0 {
				p.add("+ "+describe(name, r, added), grant(name, r, have[r]|added))
			}
		}
	}
}

func (p *planner) addUsers() {
	for _, name := range sortedNames(p.want.Users) {
		want := p.want.Users[name]
		have, exists := p.have.Users[name]
		if !exists {
			text, password := "without a password", p.Passwords[name]
			options := &clientv3.UserAddOptions{NoPassword: want.Password == Source{}}
			if !options.NoPassword {
				text = "with the password from " + want.Password.String()
			}
			p.add("+ user "+quote(name)+", "+text, func(ctx context.Context, a clientv3.Auth) error {
				return errorOf(a.UserAddWithOptions(ctx, name, password, options))
			})
		}

		for _, role := range want.Roles {
			if !slices.Contains(have.Roles, role) {
				p.add("+ user "+quote(name)+": role "+quote(role), grantRole(name, role))
			}
		}
	}
}

// findRevokedUsers returns the users that the plan adds, and whose names have a revocation.
func (p *planner) findRevokedUsers() (names []string) {
	for _, name := range sortedNames(p.want.Users) {
		_, exists := p.have.Users[name]
		_, inCluster := p.have.Revocations[name]
		_, inFile := p.want.Revocations[name]
		if !exists && (inCluster || inFile) {
			names = append(names, name)
		}
	}
	return names
}

func (p *planner) removeUsers() {
	for _, name := range sortedNames(p.have.Users) {
		want, stays := p.want.Users[name]
		if !stays {
			p.removeUser(name)
			continue
		}

		for _, role := range p.have.Users[name].Roles {
			if !slices.Contains(want.Roles, role) {
				p.add("- user "+quote(name)+": role "+quote(role), func(ctx context.Context, a clientv3.Auth) error {
					return errorOf(a.UserRevokeRole(ctx, name, role))
				})
			}
		}
	}
}

// removeUser records the revocation itself, because a member of etcd would only delete the user.
func (p *planner) removeUser(name string) {
	remove := func(ctx context.Context, a clientv3.Auth) error { return errorOf(a.UserDelete(ctx, name)) }
	if p.Revoke == nil {
		p.add("- user "+quote(name), remove)
		return
	}
	revoke := func(ctx context.Context, a clientv3.Auth) error {
		return errorOf(a.RoleAdd(ctx, p.Revoke(name).Role()))
	}
	p.add("- user "+quote(name)+`, and its certificates from "dolmen certs client"`, revoke, remove)
}

func (p *planner) removeRoles() {
	for _, name := range sortedNames(p.have.Roles) {
		want, stays := p.want.Roles[name]
		if !stays {
			p.add("- role "+quote(name), func(ctx context.Context, a clientv3.Auth) error {
				return errorOf(a.RoleDelete(ctx, name))
			})
			continue
		}

		have := p.have.Roles[name]
		for _, r := range have.ranges() {
			if removed := have[r] &^ want[r]; want[r] == 0 {
				p.add("- "+describe(name, r, removed), revoke(name, r))
			} else if removed != 0 {
				p.add("- "+describe(name, r, removed), p.narrow(name, r)...)
			}
		}
	}
}

// narrow returns the requests that reduce the access to a range to the wanted one.
//
// A grant replaces only the first permission that begins at its key. If the role has several, the
// range must be revoked and granted again. Meanwhile a bridge covers the same keys with other
// ranges. If the run is interrupted, the next one prunes the bridge.
func (p *planner) narrow(role string, r Range) []request {
	want := p.want.Roles[role]
	sharesKey := func(other Range) bool { return other != r && other.Key == r.Key }
	if p.have.stored[roleKey{role, r.Key}] == 1 && !slices.ContainsFunc(want.ranges(), sharesKey) {
		return []request{grant(role, r, want[r])}
	}

	next := r.Key + "\x00"
	bridge := []Range{{r.Key, next}, {next, r.End}}
	switch r.End {
	case "":
		bridge = bridge[:1]
	case next:
		bridge = []Range{{Key: r.Key}}
	}

	requests := []request{revoke(role, r), grant(role, r, want[r])}
	for _, part := range bridge {
		if want[part] == 0 { // the file's own permissions must stay as they are
			requests = slices.Concat([]request{grant(role, part, want[r])}, requests, []request{revoke(role, part)})
		}
	}
	return requests
}

// changePasswords follows the other changes of users, and ends with the caller, who cannot log in
// again afterwards.
func (p *planner) changePasswords() {
	names := slices.Clone(p.Outdated)
	if i := slices.Index(names, p.Caller); i >= 0 {
		names = append(slices.Delete(names, i, i+1), p.Caller)
	}
	for _, name := range names {
		text := "~ user " + quote(name) + ": new password from " + p.want.Users[name].Password.String()
		if name == auth.RootUser && p.replacesRoot() {
			p.add(text, p.replaceUser(name)...)
			continue
		}
		p.add(text, func(ctx context.Context, a clientv3.Auth) error {
			return errorOf(a.UserChangePassword(ctx, name, p.Passwords[name]))
		})
	}
}

func grantRole(user, role string) request {
	return func(ctx context.Context, a clientv3.Auth) error { return errorOf(a.UserGrantRole(ctx, user, role)) }
}

func grant(role string, r Range, access Access) request {
	return func(ctx context.Context, a clientv3.Auth) error {
		return errorOf(a.RoleGrantPermission(ctx, role, r.Key, r.End, access.permissionType()))
	}
}

func revoke(role string, r Range) request {
	return func(ctx context.Context, a clientv3.Auth) error {
		return errorOf(a.RoleRevokePermission(ctx, role, r.Key, r.End))
	}
}

func errorOf[R any](_ R, err error) error { return err }

// describe returns a text such as "role shop: read prefix /shop/".
func describe(role string, r Range, access Access) string {
	words := r.fields()
	for i := range words {
		words[i] = quote(words[i])
	}
	return fmt.Sprintf("role %s: %s %s", quote(role), access, strings.Join(words, " "))
}

func quote(name string) string { return display.ShellLine(name) }
