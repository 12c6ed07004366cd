package online

import (
	"errors"
	"fmt"

	"github.com/dustin/go-humanize/english"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// countKeys returns a number of keys for a sentence, as in "1 key".
func countKeys(n int) string { return fmt.Sprint(n, " ", english.PluralWord(n, "key", "")) }

// adviseOnRest says how to go on after err has stopped an undo or an import. It ends with the words
// "repeat the command".
func adviseOnRest(err error) string {
	const unknown = "The keys of the transactions in flight may have been written. "
	const removeCause = "To write the rest, first remove the cause, and then repeat the command"
	switch {
	case rpcerr.IsRefused(err), errors.As(err, new(*revert.NoRoomError)):
		return "The other keys were not written. " + removeCause
	case errors.Is(err, rpctypes.ErrNoSpace):
		return unknown + removeCause
	}
	return unknown + "To write the rest, repeat the command"
}

// warnOfOthers returns a line that follows the command which takes r back, or "" if none is needed.
func warnOfOthers(r revert.Result) string {
	if !r.HasOthersBetween() {
		return ""
	}
	return "Other clients have written between these revisions. That command also takes back their changes " +
		"below the prefix, so read its list.\n"
}
