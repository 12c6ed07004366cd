package archive

import (
	"context"
	"errors"
	"strings"
)

// maxProbedNames is how many names of one kind HasClearText looks at in a timeline, except for full
// snapshots. One request to a bucket returns as many.
const maxProbedNames = 1000

// HasClearText reports whether any timeline has data that is not encrypted. It looks at all full
// snapshots, but only at the oldest segments of each timeline. That is enough, because a full
// snapshot follows each change of the encryption, and expires no sooner than the segments after it.
func HasClearText(ctx context.Context, t Target) (found bool, err error) {
	for after := ""; ; {
		dir, seen := "", 0
		err := t.List(ctx, timelinesDir, after, func(o Object) error {
			timeline, rest, _ := strings.Cut(strings.TrimPrefix(o.Name, timelinesDir), "/")
			kind, _, _ := strings.Cut(rest, "/")
			if own := timelinesDir + timeline + "/" + kind; own != dir {
				dir, seen = own, 0
			}
			seen++
			after = o.Name

			var c Catalog
			c.add(o)
			hasData := len(c.Timelines) > 0 && len(c.Timelines[0].Fulls)+len(c.Timelines[0].Segments) > 0
			found = hasData && !o.IsEncrypted
			if found || seen >= maxProbedNames && kind != fullDir {
				return errEnough
			}
			return nil
		})
		if found {
			return true, nil
		}
		if !errors.Is(err, errEnough) {
			return false, err
		}
		after = max(dir+"/~", after) // beyond the names in dir
	}
}
