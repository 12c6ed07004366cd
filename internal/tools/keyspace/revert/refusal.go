package revert

import (
	"fmt"

	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
)

// NoRoomError says that the values of an Undo exceed the bytes of a prefix. It replaces the
// member's advice to compact, which would destroy these values.
type NoRoomError struct {
	Cause    string
	Revision int64 // has the values
}

func (e *NoRoomError) Error() string {
	return fmt.Sprintf("%s. Do not compact: that removes the values to restore. Raise --prefix-limits, "+
		`or first save the keys with "dolmen export --rev=%d". `+
		"With --auto-compaction-mode=size, do that at once: the cluster compacts within five minutes",
		e.Cause, e.Revision)
}

// ExplainNoRoom converts a refusal because of the bytes of a prefix to a NoRoomError. It returns
// other errors unchanged, and also all errors if a compaction cannot remove the target.
func ExplainNoRoom(err error, target State) error {
	if refusal.ReasonOf(err) != refusal.PrefixBytes || target.Saved != nil {
		return err
	}
	return &NoRoomError{Cause: refusal.CauseOf(err), Revision: target.Revision}
}
