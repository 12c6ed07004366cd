package kubernetes

import (
	"maps"
	"slices"
	"strings"
)

// KindCount is the number of objects of one kind.
type KindCount struct {
	Kind  string `json:"kind"`
	Count int    `json:"count"`
	Names string `json:"-"` // the first ones, for people
}

// CountKinds counts objects by their kind, in alphabetical order. It names up to maxNames of each.
func CountKinds(objects []Put, maxNames int) []KindCount {
	byKind := map[string][]string{}
	for _, o := range objects {
		byKind[o.Kind] = append(byKind[o.Kind], strings.TrimPrefix(o.Object, o.Kind+" "))
	}

	counts := make([]KindCount, 0, len(byKind))
	for _, kind := range slices.Sorted(maps.Keys(byKind)) {
		names := byKind[kind]
		if slices.Sort(names); len(names) > maxNames {
			names = append(names[:maxNames], "...")
		}
		counts = append(counts, KindCount{kind, len(byKind[kind]), strings.Join(names, ", ")})
	}
	return counts
}

// SplitOutside separates the selected objects from those that went with them.
func SplitOutside(objects []Put) (selected, outside []Put) {
	for _, o := range objects {
		if o.IsOutside {
			outside = append(outside, o)
		} else {
			selected = append(selected, o)
		}
	}
	return selected, outside
}
