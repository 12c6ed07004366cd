package accounts

import (
	"fmt"
	"time"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// NewFile returns a file without content, to merge other files into.
func NewFile() *File {
	return &File{Set: Set{Users: map[string]User{}, Roles: map[string]Role{}}, origins: map[string]string{}}
}

// Merge adds the content of the file with a name to a result of NewFile. Each user and each role
// belongs to one file, so that one team's file cannot change those of another team.
func (f *File) Merge(name string, other *File) error {
	claim := func(what string) error {
		if first, found := f.origins[what]; found {
			return fmt.Errorf("%s is also in %s; keep it in one file", what, first)
		}
		f.origins[what] = name
		return nil
	}

	for _, user := range sortedNames(other.Users) {
		if err := claim("the user " + quote(user)); err != nil {
			return err
		}
		u := other.Users[user]
		if u.Password != (Source{}) {
			u.Password.Origin = name
		}
		f.Users[user] = u
	}
	for _, role := range sortedNames(other.Roles) {
		if err := claim("the role " + quote(role)); err != nil {
			return err
		}
		f.Roles[role] = other.Roles[role]
	}
	if other.Authentication != Unsaid && other.Authentication != f.Authentication {
		if err := claim("authentication"); err != nil {
			return err
		}
		f.Authentication = other.Authentication
	}

	for holder, at := range other.Revocations {
		f.addRevocation(auth.Revocation{Name: holder, Time: at})
	}
	f.listed = append(f.listed, other.listed...)
	for _, m := range other.mentions {
		m.origin = name
		f.mentions = append(f.mentions, m)
	}
	return nil
}

// Check returns the error that a plan for a new cluster would have. It reads no passwords.
func (f *File) Check() error {
	_, err := NewPlan(&Cluster{}, f, Options{
		HasCertificate: true, CertificateUser: auth.RootUser, CertificateIssued: certs.Irrevocable, Now: time.Now(),
	})
	return err
}
