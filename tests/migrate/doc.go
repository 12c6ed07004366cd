// Package migrate tests "dolmen migrate". It replaces the members of running clusters while a
// client writes, and while old members, new members and the command itself are killed.
package migrate
