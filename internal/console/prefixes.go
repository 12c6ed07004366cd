package console

import (
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/prefix"
)

// largestPrefixes is how many prefixes the overview lists, besides those that near their limits.
const largestPrefixes = 6

// prefixRow is a prefix in the overview.
type prefixRow struct {
	Name        link
	Level       string // empty unless it nears its limit
	Bar         string // its size, relative to the largest prefix
	Size, Limit string
	Keys        int64
}

// describePrefixes returns rows for the largest prefixes, and for those that are near their limits.
// page may be nil.
func (r *reader) describePrefixes(page *diagnosis.PrefixPage) (rows []prefixRow) {
	if page == nil {
		return nil
	}
	for i, u := range page.Prefixes {
		isNearLimit := u.Full || u.Share() >= diagnosis.PrefixWarningShare
		if i >= largestPrefixes && !isNearLimit {
			continue
		}

		row := prefixRow{
			Name: link{Text: u.Label()}, Bar: formatPercent(u.Bytes, page.Prefixes[0].Bytes),
			Size: formatSize(u.Bytes), Keys: u.Keys,
		}
		isSinglePrefix := !u.Shared && u.Prefix != "" // and not a sum of prefixes, or "other keys"
		if isSinglePrefix {
			row.Name.Address = r.address("keys", "prefix", prefix.Unescape(u.Prefix))
		}
		if u.Limit != nil {
			row.Limit = u.Limit.String()
			if u.Limit.Bytes > 0 || u.Limit.Keys > 0 { // only these limits have a share
				row.Limit = r.say("%d%% of %s", int(100*u.Share()), row.Limit)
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
