package protocol

// RepairPath is the path of a RepairPage on the client URLs of a member that repairs its engine at
// a start. Such a member serves no other page.
const RepairPath = "/dolmen/repair"

// RepairPage describes the damage to a member's engine, and its repair.
type RepairPage struct {
	// State is empty unless the engine is damaged.
	State RepairState `json:"state,omitempty"`

	// Fetched is how many bytes of another member's files the member has, and Total their size.
	Fetched int64 `json:"fetched_bytes,omitempty"`
	Total   int64 `json:"total_bytes,omitempty"`

	// Obstacle is the error behind the state. Only administrators get it.
	Obstacle string `json:"obstacle,omitempty"`

	// Age is the seconds since the last repair, 0 if there was none.
	Age Number `json:"age,omitempty"`

	// Lost is nil until a member that gets no copy has read all its values.
	Lost *LostValues `json:"lost,omitempty"`
}

// LostValues describes the values that a member cannot read.
type LostValues struct {
	// Keys is the number of keys whose current value is lost. Only administrators get the names of
	// the first ones, which are quoted if they are not printable.
	Keys  int      `json:"keys"`
	Names []string `json:"names,omitempty"`

	// OldVersions is the number of other lost values, which a compaction removes.
	OldVersions int `json:"old_versions"`
}

// RepairState says what the repair of an engine waits for.
type RepairState string

// The values of RepairState. Only RepairRuns needs no operator.
const (
	RepairRuns         RepairState = "runs"
	RepairNeedsRestart RepairState = "needs-restart" // it has a copy, but may not restart itself
	RepairLacksSource  RepairState = "lacks-source"  // no other voter gives its files
	RepairLacksRoom    RepairState = "lacks-room"
	RepairCannotStart  RepairState = "cannot-start" // a restart would fail for another reason
	RepairRefused      RepairState = "refused"      // it is turned off, has failed too often, or the log is damaged
	RepairIsAlone      RepairState = "alone"        // there is no other voter
)
