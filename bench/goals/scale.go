package goals

// Scale is the group of the rows of bench/scale.
const Scale = "scale"

// The rows of that group.
const (
	RestSockets = "sockets of three voters and six learners at rest"
	RestPackets = "packets of three voters and six learners at rest"
	RestCPU     = "CPU time in a second of three voters and six learners at rest"

	LearnerSockets = "sockets for each learner"
	LearnerPackets = "packets for each learner"
	LearnerCPU     = "CPU time in a second for each learner"

	// FewLearners and ManyLearners follow those three names, which alone name the ratio of the two.
	FewLearners, ManyLearners = " of 10", " of 100"

	SerialShare   = "share of the leader's CPU time in the goroutine that releases gets"
	RemainingTime = "CPU time for a lease's remaining time"
	LeasePut      = "CPU time of a user's put on a lease"
	LargePut      = "CPU time of a put of 1 MB"
	SnapshotCPU   = "CPU time of a snapshot of 60 MB for a member"
	SnapshotTime  = "start of the member that gets it"
	LateExpiry    = "delay of a lease that ends behind 12,000 others"
	LongestStep   = "longest step in compactions of two million versions of a key"

	WatchedPutCPU   = "voters' CPU time for a put that 5,000 clients watch"
	WatchedPutBytes = "bytes that the voters send for that put"
	LeaderGetCPU    = "leader's CPU time for a linearizable get"
	DistantGet      = "round trips of a get at a distant replica"
	DistantPut      = "round trips of a put at a distant replica"

	// AtVoters and AtReplicas follow the first three of those names, which alone name the ratio.
	AtVoters, AtReplicas = ", at voters", ", at replicas"

	// OneKey and ManyKeys follow RemainingTime and LeasePut, which alone name the ratio of the two.
	OneKey, ManyKeys = ", one key", ", 10,000 keys"
)
