// Package accounts keeps the users and roles of a cluster in a YAML file.
//
// [Parse] and [Set.Encode] convert between the file and a [Set]. [Client.Read] returns the Set of a
// cluster, and [NewPlan] the steps that lead from one Set to another. A plan follows only from the
// two Sets, so a run that was interrupted needs no record: the next plan has the remaining steps.
//
// The package uses only etcd's Auth service, so it also works with etcd. It leaves out the role
// root, which is built in. The roles that store revocations of certificates appear as revocations.
package accounts

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// Set has users and roles by their names.
type Set struct {
	Users map[string]User
	Roles map[string]Role

	// Revocations has the time of the last revocation of each name's certificates. It may be nil.
	Revocations map[string]time.Time
	// ClusterKeys has the IDs of the keys that Encode names in each revocation.
	ClusterKeys []string

	Authentication Switch
}

// Switch is the word with which a file says whether authentication is on.
type Switch string

// The values of a Switch. Only a file can be Unsaid.
const (
	Unsaid Switch = ""
	On     Switch = "on"
	Off    Switch = "off"
)

// addRevocation records a revocation, unless the set has a later one of the name.
func (s *Set) addRevocation(r auth.Revocation) {
	if s.Revocations == nil {
		s.Revocations = map[string]time.Time{}
	}
	if last, found := s.Revocations[r.Name]; !found || r.Time.After(last) {
		s.Revocations[r.Name] = r.Time.UTC()
	}
}

// User is a user's roles, sorted, and the source of its password. A cluster does not tell whether a
// user has a password, so only a file sets Password.
type User struct {
	Roles    []string
	Password Source
}

// Source names the file or the variable that has a password. It is zero if there is none.
type Source struct {
	File, Variable string
	Line           int    // in the YAML file
	Origin         string // the name of the YAML file, which File.Merge sets
}

// Role has the permissions of a role.
type Role map[Range]Access

// Range is a range of keys as in etcd's requests. End is empty for a single key, and openEnd for
// all keys from Key on.
type Range struct{ Key, End string }

// openEnd is also the first of all keys.
const openEnd = "\x00"

// Access is a set of the bits Read and Write.
type Access uint8

// The kinds of access.
const (
	Read Access = 1 << iota
	Write
	ReadWrite = Read | Write
)

// String returns the word that etcdctl has for the access.
func (a Access) String() string { return [...]string{"none", "read", "write", "readwrite"}[a] }

func prefixRange(prefix string) Range {
	return Range{cmp.Or(prefix, openEnd), clientv3.GetPrefixRangeEnd(prefix)}
}

// fields returns the names and values with which the file describes the range, in turns.
func (r Range) fields() []string {
	switch {
	case r.End == "":
		return []string{"key", r.Key}
	case r == prefixRange(""):
		return []string{"keys", "all"}
	case r == prefixRange(r.Key):
		return []string{"prefix", r.Key}
	case r.End == openEnd:
		return []string{"from", r.Key}
	}
	return []string{"from", r.Key, "to", r.End}
}

func (r Range) contains(key string) bool {
	return key == r.Key || key > r.Key && r.End != "" && (r.End == openEnd || key < r.End)
}

// ranges returns the ranges of the role in order.
func (r Role) ranges() []Range {
	return slices.SortedFunc(maps.Keys(r), func(a, b Range) int {
		return cmp.Or(strings.Compare(a.Key, b.Key), strings.Compare(a.End, b.End))
	})
}

func (u User) isAdmin() bool { return slices.Contains(u.Roles, auth.RootRole) }

// isReserved reports whether a Set leaves out a role.
func isReserved(role string) bool {
	_, isRevocation := auth.ParseRevocation(role)
	return isRevocation || role == auth.RootRole
}

func sortedNames[V any](byName map[string]V) []string { return slices.Sorted(maps.Keys(byName)) }

// WithAccessTo returns the users that can read or write a key. Each has only the roles, and each
// role only the permissions, that give this access.
func (s Set) WithAccessTo(key string) Set {
	found := Set{Users: map[string]User{}, Roles: map[string]Role{}}
	for name, user := range s.Users {
		var roles []string
		for _, role := range user.Roles {
			covering := maps.Clone(s.Roles[role])
			maps.DeleteFunc(covering, func(r Range, _ Access) bool { return !r.contains(key) })
			if len(covering) > 0 {
				found.Roles[role] = covering
			}
			if len(covering) > 0 || role == auth.RootRole {
				roles = append(roles, role)
			}
		}
		if len(roles) > 0 {
			found.Users[name] = User{Roles: roles}
		}
	}
	return found
}
