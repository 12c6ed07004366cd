// Package standby makes a cluster the read-only copy of another one, and moves the right to write
// between the two sites.
//
// The standby is a client of its source. Its leader watches all keys there, and proposes each
// revision as a site.Entry (session). Every member also asks the source for its revision, for
// linearizable reads and to measure the lag (monitor). All decisions are in the replicated
// site.Record, so a new leader or a restarted member continues from there.
//
// A standby's watch and snapshot at etcd each have a deadline and a limit in bytes. Where etcd
// ignores the snapshot's deadline, the kernels on both sides end it, and the standby demands
// headroom for that longer time.
//
// One rule says whether a member is more open than its source (describeOpening). The record has the
// source's locks, so a restart needs no contact. An open leader begins to follow no source without
// its operator's word. A standby that already follows one goes on, and reports the opening.
//
// # Phases
//
// A record is in one phase, and only a transition changes it (phase.go). Clients may write in the
// phases none, primary and drill.
//
//	transition     from                                     to
//	found          none                                     empty
//	follow         any                                      copying
//	installCopy    empty, copying                           following
//	observe        yielded, claiming, switching, canceled   following, once the source writes
//	diverge        a standby that follows or copies         diverged
//
//	claim          following, claiming                      claiming
//	yield          none, primary                            yielded
//	beginSwitch    following, claiming, switching, yielded  switching
//	promote        following, claiming, switching, yielded  primary
//
//	pause          primary, after promote                   paused
//	unpause        paused                                   primary
//	cancel         following, claiming, switching, paused   canceled
//	cancel         copying, diverged                        the same
//	resume         yielded, following, claiming, diverged   primary
//
//	beginDrill     following, claiming, yielded, diverged   drill
//	beginRewind    drill, copying, diverged                 diverged
//	finishRewind   diverged                                 following, or diverged as before
//	forcePromote   any but none, primary, empty             primary
//	fenceSite      none, primary                            fenced
//	adoptOldSite   primary                                  primary
//	forget         primary, drill                           primary
//
// # Invariants
//
//  1. A primary yields each epoch once, and only an epoch above its own.
//  2. A standby is promoted only after its source has stopped, and to an epoch above its own.
//  3. A site that cancels a switch raises its epoch to that of the switch, and never lowers it
//     below Record.Canceled. By 2, it is never promoted with that epoch again.
//  4. A source resumes only with the proof that its standby has durably canceled the yielded
//     epoch. Silence or a timeout is no proof.
//  5. A promoted site cancels only if it has acknowledged no write. It checks that in a pause.
//
// So at most one site is primary, unless the operator uses forcePromote.
//
// # A planned switch
//
// The standby's leader first shows that it follows. The standby claims the next epoch, and the
// source yields it: one entry in the source's log makes it the standby of the other site. That site
// copies the rest, and promotes itself. This last step needs no command. etcd cannot yield, and
// gets an alarm instead. Its clients can then still renew leases and delete keys (oldetcd.go), so
// the standby follows it for drainTime more.
//
// # A disaster
//
// The standby raises the epoch itself, and its revisions jump. As primary, it keeps asking the old
// site, and fences it if that accepts writes with a lower epoch.
package standby
