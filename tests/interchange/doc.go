// Package interchange moves data between etcd and Dolmen, in both directions. After each step it
// compares all data that a client can read: keys with their revisions, HashKV, leases with their
// keys, members, users and roles.
package interchange
