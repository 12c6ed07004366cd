package offline

import (
	"fmt"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// warnIfOutdated warns if path is the database that a conversion has left behind. Commands still
// accept that file, because it may be all that an operator has.
func warnIfOutdated(p *command.Process, path string) {
	if warning := datadir.DescribeOutdated(files.OS(), path); warning != "" {
		fmt.Fprintln(p.Stderr, "Warning:", warning)
	}
}
