// Package linked tells tests and benchmarks which storage engines are part of their program.
package linked

import "github.com/dolmen-io/dolmen/internal/engine/engines"

// Engines returns the names of the engines.
func Engines() (names []string) {
	for _, e := range engines.DescribeAll() {
		if e.Missing == nil {
			names = append(names, e.Name)
		}
	}
	return names
}

// BuildTags returns the build tags that give another program the same engines.
func BuildTags() (tags []string) {
	for _, e := range engines.DescribeAll() {
		if e.Missing == nil && e.BuildTag != "" {
			tags = append(tags, e.BuildTag)
		}
	}
	return tags
}
