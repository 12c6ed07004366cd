// Package audit writes an audit log: one line of JSON for each request that its rules select, with
// the client, the operations, the time and the outcome. It does not depend on how requests arrive.
// The server passes a [Record] for each of them, and for each [Event] of the member.
//
// The lines form a chain: each has a sequence number and the hash of the line before it. [Verify]
// finds lines that are missing, changed or out of order.
//
// A line contains keys, but never values, passwords or tokens: a Record has no fields for these.
//
// One goroutine numbers, hashes and writes all lines, so the chain has no lock. With
// --audit-policy=block, it also syncs the lines of a turn and then sends their responses
// ([Log.WriteThen]). The applier never waits for it.
package audit

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/request"
)

// Level says which operations are written. Each level includes the levels before it.
type Level int

// The levels and the operations that they add.
const (
	None  Level = iota
	Auth        // logins, changes of users, roles and authentication, and snapshots
	Write       // all changes of keys, leases, members and the member itself
	All         // also reads, watches and keep-alives of leases
)

// LevelNames returns the names of the levels in ascending order.
func LevelNames() []string { return []string{"none", "auth", "write", "all"} }

// Rules select the operations to write. They have a general level, and levels for keys with certain
// prefixes.
type Rules struct {
	general  Level
	prefixes []prefixRule // the shortest first
}

// prefixRule is the level for keys with a prefix.
type prefixRule struct {
	prefix []byte
	// next is the first key after all keys with the prefix, or nil if there is none.
	next  []byte
	level Level
}

// ParseRules parses the general level, and rules of the form "prefix=level". A prefix may contain
// "=", because the last one in the rule separates prefix and level.
func ParseRules(general string, prefixes []string) (*Rules, error) {
	r := &Rules{}
	var err error
	if r.general, err = parseLevel(general); err != nil {
		return nil, err
	}

	for _, text := range prefixes {
		if text == "" {
			continue // an empty setting is a list with one empty text
		}
		separator := strings.LastIndexByte(text, '=')
		if separator <= 0 { // there is no "=", or no prefix before it
			return nil, fmt.Errorf("audit rule %q: want prefix=level", text)
		}
		level, err := parseLevel(text[separator+1:])
		if err != nil {
			return nil, fmt.Errorf("audit rule %q: %w", text, err)
		}

		rule := prefixRule{prefix: []byte(text[:separator]), level: level}
		rule.next = prefixEnd(rule.prefix)
		if slices.ContainsFunc(r.prefixes, func(p prefixRule) bool { return bytes.Equal(p.prefix, rule.prefix) }) {
			return nil, fmt.Errorf("audit rule %q: the prefix has a rule already", text)
		}
		r.prefixes = append(r.prefixes, rule)
	}

	// LevelOf relies on this order: a longer prefix overrides a shorter one.
	slices.SortFunc(r.prefixes, func(a, b prefixRule) int { return len(a.prefix) - len(b.prefix) })
	return r, nil
}

var errLevel = errors.New("the level must be one of " + strings.Join(LevelNames(), ", "))

// parseLevel returns the level with this name.
func parseLevel(text string) (Level, error) {
	at := slices.Index(LevelNames(), text)
	if at < 0 {
		return None, errLevel
	}
	return Level(at), nil
}

// prefixEnd returns the first key after all keys with the prefix, or nil if there is none.
func prefixEnd(prefix []byte) []byte {
	next := bytes.Clone(prefix)
	for i := len(next) - 1; i >= 0; i-- {
		if next[i] < 0xff {
			next[i]++
			return next[:i+1]
		}
	}
	return nil
}

// LowersPrefix reports whether the keys with some prefix have a lower level in r than in before. It
// compares the prefixes for which r or before has a rule, and not the general levels.
func (r *Rules) LowersPrefix(before *Rules) bool {
	return slices.ContainsFunc(slices.Concat(before.prefixes, r.prefixes), func(p prefixRule) bool {
		return r.LevelOf(p.prefix, nil) < before.LevelOf(p.prefix, nil)
	})
}

// Off reports whether the rules select no operation at all.
func (r *Rules) Off() bool {
	return r.general == None && !slices.ContainsFunc(r.prefixes, func(p prefixRule) bool { return p.level > None })
}

// LevelOf returns the level for a key or a range, which are given as in etcd's requests: an empty
// end means a single key, and an end of one zero byte means that the range has no end. The longest
// matching prefix wins. For an operation without a key, the result is the general level.
//
// For a range, the result is at least the level of each key in it. It can be higher: the level that
// applies to the range as a whole counts even if longer prefixes lower it for every key.
func (r *Rules) LevelOf(key, end []byte) Level {
	if len(key) == 0 && len(end) == 0 {
		return r.general
	}

	isRange, hasOpenEnd := len(end) > 0, request.IsOpenEnd(end)
	ofWhole := r.general // the level of the longest prefix that covers the key, or the whole range
	ofParts := None      // the highest level of the prefixes that cover only a part of the range
	for i := range r.prefixes {
		p := &r.prefixes[i]
		switch {
		case !hasOpenEnd && p.covers(key, end): // a range with an open end is at most covered in part
			ofWhole = p.level // the rules are sorted, so this prefix is longer than earlier matches
		case isRange && p.overlaps(key, end, hasOpenEnd):
			ofParts = max(ofParts, p.level)
		}
	}
	return max(ofWhole, ofParts)
}

// covers reports whether all keys from key to end have the prefix. An empty end means a single key.
// The range must not have an open end.
func (p *prefixRule) covers(key, end []byte) bool {
	if !bytes.HasPrefix(key, p.prefix) {
		return false
	}
	return len(end) == 0 || bytes.HasPrefix(end, p.prefix) || bytes.Equal(end, p.next)
}

// overlaps reports whether some keys from key to end have the prefix. open says that the range has
// no end.
func (p *prefixRule) overlaps(key, end []byte, open bool) bool {
	if !open && bytes.Compare(end, p.prefix) <= 0 {
		return false // the range ends before the first key with the prefix
	}
	return p.next == nil || bytes.Compare(key, p.next) < 0
}
