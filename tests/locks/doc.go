// Package locks tests locks and elections under faults. Calls are given up at random moments, while
// members of the cluster stop, hang, lose their quorum and hand the leadership over. Afterwards no
// key may be left and every lock must be free, although all sessions are still alive.
package locks
