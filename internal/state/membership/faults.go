package membership

// Faults is the set of all that is wrong with a member. Each member states its own, and an observer
// adds what it sees from outside. faultTable alone decides what follows from them.
type Faults uint32

// The faults. Members and tools of different versions exchange these bits, and ignore unknown ones.
// So add new ones only at the end.
const (
	Silent Faults = 1 << iota
	CertificateExpired
	Unchecked // the observer could not ask it
	FilesGone
	Unwritable
	DiskFull
	DiskLow
	DiskStalled
	OtherData    // a CORRUPT alarm names it, or a majority contradicts it
	DisputedData // no majority has equal data
	BeingReplaced
	Stopping
	NoLeader
	NoReads
	Lags   // by seconds
	Behind // by many entries, or by an unknown number; see HasCaughtUp
	_      // unused
	Starting
	NoVote
	LocalLogins // lost files have stopped all writes, so its tokens are valid only there
	LeftBehind  // the others continue without its full disk
	AppliesLate
	AuditBlocks
	CannotRenew
	OverQuota  // a learner has more data than its own quota, which would stop all writes if it voted
	Damaged    // its engine works, but has a damaged file
	DamagedLog // it works, but could not start again
)

// Use is a purpose for which a cluster relies on a member.
type Use uint8

const (
	// CountsForQuorum means that writes go on if the member's vote is needed.
	CountsForQuorum Use = 1 << iota

	// KeepsData means that its copy is sound and current, so that a replacement, a scale-down or a
	// migration may give up another one. These must go on beside a disk that is merely short of space.
	KeepsData

	// Leads means that a leader prefers it as its successor.
	Leads

	// TakesForwarded means that it executes the calls of other members' clients.
	TakesForwarded

	// GivesSnapshot means that its data may spread to other members.
	GivesSnapshot

	// ServesClients means that gRPC's health service directs clients to it.
	ServesClients

	// GivesFiles means that another member may copy the files of its engine.
	GivesFiles

	needsLog = CountsForQuorum | Leads | TakesForwarded
)

// faultTable has the uses that each fault excludes. Causes and grave faults come first.
var faultTable = [...]struct {
	fault    Faults
	excludes Use
	text     string
}{
	{Silent, needsLog | KeepsData, "does not answer"},
	{CertificateExpired, CountsForQuorum, "has an expired certificate"},
	{FilesGone, needsLog | KeepsData | GivesFiles, "has lost its files"},
	{Unwritable, needsLog | GivesFiles, "cannot create files"},
	{DiskFull, needsLog | GivesFiles, "is short of disk space"},
	{DiskLow, CountsForQuorum, "is short of disk space"},
	{DiskStalled, needsLog | ServesClients | GivesFiles, "has a stalled disk"},
	{OtherData, needsLog | KeepsData | GivesSnapshot | GivesFiles, "has other data"},
	{DisputedData, KeepsData | GivesFiles, "may have wrong data"},
	{Damaged, CountsForQuorum | Leads | KeepsData | GivesSnapshot | GivesFiles, "has a damaged engine"},
	{DamagedLog, CountsForQuorum | KeepsData, "has a damaged raft log"},
	{BeingReplaced, CountsForQuorum, "is being replaced"},
	{Stopping, needsLog | GivesFiles, "is stopping"},
	{Unchecked, CountsForQuorum, "was not checked"},
	{NoLeader, CountsForQuorum, "knows no leader"},
	{NoReads, CountsForQuorum, "serves no reads"},
	{Lags, needsLog, "lags"},
	{Behind, KeepsData, "has not caught up"},
	{OverQuota, KeepsData, "has more data than its --quota-backend-bytes"},
	{Starting, Leads | TakesForwarded, "is starting"},
	{NoVote, needsLog, "has no vote"},
	{LocalLogins, TakesForwarded, "cannot share logins"},
	{LeftBehind, ServesClients, "takes no writes because of its disk"},
	{AppliesLate, ServesClients, "applies writes late"},
	{AuditBlocks, ServesClients, "cannot write its audit log"},
	{CannotRenew, ServesClients, "cannot renew leases"},
}

// If returns f if a condition holds, and otherwise no faults.
func (f Faults) If(holds bool) Faults {
	if holds {
		return f
	}
	return 0
}

// Allow reports whether no fault excludes a use.
func (f Faults) Allow(u Use) bool { return f.Fitness(u) == len(faultTable) }

// Fitness ranks members for a use. It is lowest with the gravest fault.
func (f Faults) Fitness(u Use) int {
	for i, row := range faultTable {
		if f&row.fault != 0 && row.excludes&u != 0 {
			return i
		}
	}
	return len(faultTable)
}

// Obstacle describes the first fault that excludes a use, as the end of a sentence, or returns "".
func (f Faults) Obstacle(u Use) string {
	if f.Allow(u) {
		return ""
	}
	return faultTable[f.Fitness(u)].text
}
