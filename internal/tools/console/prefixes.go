package console

import (
	"math"

	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// largestPrefixes is how many prefixes the overview lists, besides those that near their limits.
const largestPrefixes = 6

// prefixRow is a prefix in the overview.
type prefixRow struct {
	Name        link
	Level       string // empty unless it nears its limit
	Bar         string // its size, relative to the largest prefix or to its limit
	Size, Limit string
	Keys        int64
}

// describePrefixes returns rows for the largest prefixes, and for those that are near their limits.
// It returns no rows if page is nil. If the prefixes are the user's own, it adds all with a limit,
// and their bars show how much of it is used.
func (r *reader) describePrefixes(page *protocol.PrefixPage, areOwn bool) (rows []prefixRow) {
	if page == nil {
		return nil
	}

	// page.Prefixes is sorted by size. The first is the largest, and sets the scale of all bars.
	for i, u := range page.Prefixes {
		isNearLimit := u.Full || u.Share() >= protocol.PrefixWarningShare
		hasOwnLimit := areOwn && u.Limit != nil
		if i >= largestPrefixes && !isNearLimit && !hasOwnLimit {
			continue
		}

		row := prefixRow{
			Name: link{Text: u.Label()}, Bar: formatPercent(u.Bytes, page.Prefixes[0].Bytes),
			Size: units.FormatBytes(u.Bytes), Keys: u.Keys,
		}

		// Two kinds of rows get no link, because no page lists their keys: the sum of several
		// prefixes (Shared), and the keys outside all other prefixes (an empty Prefix).
		isSinglePrefix := !u.Shared && u.Prefix != ""
		if isSinglePrefix {
			row.Name.Address = r.address("keys", "prefix", prefix.Unescape(u.Prefix))
		}
		if u.Limit != nil {
			row.Limit = u.Limit.String()
			if u.Limit.Bytes > 0 || u.Limit.Keys > 0 { // Share covers only limits on bytes and keys
				row.Limit = r.say("%d%% of %s", int(100*u.Share()), row.Limit)
				if areOwn {
					row.Bar = formatPercent(int64(math.Ceil(1000*u.Share())), 1000)
				}
			}
		}

		if u.Full {
			row.Level = levelFull
		} else if isNearLimit {
			row.Level = levelWarning
		}
		rows = append(rows, row)
	}
	return rows
}
