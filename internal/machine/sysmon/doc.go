// Package sysmon makes the monitor thread of Go's runtime wake up less often.
//
// The monitor preempts goroutines, and takes processors away from threads that block in system calls. It sleeps 20 microseconds at a time, and backs
// off only while it finds nothing to do and the process is never idle (sysmon in runtime/proc.go, go1.26). A member that syncs its log a thousand
// times a second keeps it at full speed, which takes about a tenth of the processor time of a put.
//
// Linux prolongs the sleeps of a thread by its timer slack. Only the monitor may get a large slack: other threads sleep for microseconds before they
// steal a goroutine, and requests would wait for them. Without CAP_SYS_NICE a thread can set only its own slack, and the monitor runs no Go code. So
// this package sends it a signal, whose handler makes the system call.
package sysmon
