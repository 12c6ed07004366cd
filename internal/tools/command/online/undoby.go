package online

import (
	"errors"
	"fmt"
	"os"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/transfer"
)

// saveValuesOf saves the values of an undo with --by that has found no room, and adds the file to
// its error. The compaction that makes room removes them from the cluster, and may be automatic.
// No export could save them, because no single revision has them.
func saveValuesOf(u *revert.Undo, noRoom error, a *remote.Access) error {
	dir, _ := os.Getwd() // without it, CreateTemp takes the system's directory
	file, err := os.CreateTemp(dir, "undo-*.json")
	if err == nil {
		_, err = transfer.Export{Revision: u.Preview}.WriteKeys(file, u.By.ReadValues)
		err = errors.Join(err, file.Sync(), file.Close())
	}
	if err != nil {
		return fmt.Errorf("%w\nA compaction removes the values to restore, so do not wait for one. Raise the limit, "+
			"or repeat the command at once in a directory where it can save them: %w", noRoom, err)
	}
	return fmt.Errorf("%w\nA compaction removes the values to restore, so they are now saved in a file. "+
		"If the undo cannot be repeated, this command writes them back:\n  dolmen import %s --overwrite%s",
		noRoom, command.Quote(file.Name()), a.AdviceFlags)
}
