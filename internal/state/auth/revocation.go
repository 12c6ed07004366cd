package auth

import (
	"cmp"
	"slices"
	"strings"
	"time"
)

// Revocation says that the certificates which the cluster key has issued for Name until Time are
// no longer valid.
//
// It is stored as an empty role with a reserved name. So it reaches snapshots, backups and standbys
// like any role, and members that do not know revocations have the same state as the others. No
// log entry depends on it: members enforce it when they identify a client.
type Revocation struct {
	Name string    `json:"name"`
	Time time.Time `json:"time"`
}

// RevocationPrefix begins the names of the roles that store revocations, as in
// dolmen-revoked/20270105T193337.123456789Z/alice.
const RevocationPrefix = "dolmen-revoked/"

const revocationLayout = "20060102T150405.000000000Z"

// Role returns the name of the role that stores the revocation.
func (r Revocation) Role() string {
	return RevocationPrefix + r.Time.UTC().Format(revocationLayout) + "/" + r.Name
}

// ParseRevocation returns the revocation that a role stores, and whether it stores one.
func ParseRevocation(role string) (r Revocation, ok bool) {
	rest, isReserved := strings.CutPrefix(role, RevocationPrefix)
	if !isReserved {
		return r, false
	}
	stamp, name, _ := strings.Cut(rest, "/")
	at, err := time.Parse(revocationLayout, stamp)
	r = Revocation{name, at}
	return r, err == nil && name != "" && r.Role() == role // Parse accepts several spellings
}

// compareRevocations orders by name, and puts the last revocation of a name first.
func compareRevocations(a, b Revocation) int {
	return cmp.Or(strings.Compare(a.Name, b.Name), b.Time.Compare(a.Time))
}

// Revocations returns the revocations of a name, the last one first. They must not be modified.
func (v *View) Revocations(name string) []Revocation {
	first, _ := slices.BinarySearchFunc(v.revocations, name, func(r Revocation, name string) int {
		return strings.Compare(r.Name, name)
	})
	end := first
	for end < len(v.revocations) && v.revocations[end].Name == name {
		end++
	}
	return v.revocations[first:end]
}

// RevocationRoles returns the names of the roles that store revocations.
func (v *View) RevocationRoles() []string {
	roles := make([]string, len(v.revocations))
	for i, r := range v.revocations {
		roles[i] = r.Role()
	}
	return roles
}

// RevokedAt returns the time of the last revocation of a name, and whether there is one.
func (v *View) RevokedAt(name string) (time.Time, bool) {
	if all := v.Revocations(name); len(all) > 0 {
		return all[0].Time, true
	}
	return time.Time{}, false
}

// updateRevocations follows the addition or the deletion of a role. v must be a new view that no
// other goroutine can see yet.
func (v *View) updateRevocations(role string) {
	r, ok := ParseRevocation(role)
	if !ok {
		return
	}
	if i, found := slices.BinarySearchFunc(v.revocations, r, compareRevocations); found {
		v.revocations = slices.Delete(slices.Clone(v.revocations), i, i+1)
	} else {
		v.revocations = slices.Insert(slices.Clone(v.revocations), i, r)
	}
}
