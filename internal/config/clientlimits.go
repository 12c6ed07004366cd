package config

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/dolmen-io/dolmen/internal/config/limit"
)

// unlimitedWord lifts a limit on clients.
const unlimitedWord = "unlimited"

// clientLimitValue is the value of a limit on clients, such as "2000,shop=50,k8s=unlimited".
type clientLimitValue struct {
	p    *limit.Limit
	kind limit.Kind
}

// Set implements flag.Value.
func (v clientLimitValue) Set(text string) error {
	items := strings.FieldsFunc(trimQuotes(text), func(r rune) bool { return r == ',' || r == '\n' })
	if len(items) == 0 {
		return errNumber
	}

	var parsed limit.Limit
	hasDefault := false
	for _, item := range items {
		at := strings.LastIndexByte(item, '=') // a user's name may have one too
		most, err := parseMaximum(item[at+1:])
		switch {
		case err != nil:
			return err
		case at >= 0:
			if err := v.addException(&parsed, strings.TrimSpace(item[:at]), item[at+1:], most); err != nil {
				return err
			}
		case hasDefault:
			return errors.New("two numbers have no user; write the limit of a user as in 2000,shop=50")
		default:
			parsed.Default, hasDefault = most, true
		}
	}
	*v.p = parsed
	return nil
}

// addException adds the limit of a user to l. typed is the text of most.
func (v clientLimitValue) addException(l *limit.Limit, user, typed string, most int) error {
	_, isRepeated := l.ByUser[user]
	switch {
	case !v.kind.IsByUser():
		return errors.New("this limit is not counted by user, so it takes only a number")
	case user == "":
		return errors.New("a user is missing before =")
	case isRepeated:
		return fmt.Errorf("the user %q is given twice", user)
	case most == 0 && strings.TrimSpace(typed) != unlimitedWord: // it may be meant to block the user
		return fmt.Errorf("the limit of %q is 0; give at least 1, or %s", user, unlimitedWord)
	}

	if l.ByUser == nil {
		l.ByUser = map[string]int{}
	}
	l.ByUser[user] = most
	return nil
}

// parseMaximum returns 0 for no limit.
func parseMaximum(text string) (int, error) {
	if text = strings.TrimSpace(text); text == unlimitedWord {
		return 0, nil
	}
	n, err := parseInteger[int](text)
	if err == nil && n < 0 {
		return 0, errors.New("a limit cannot be negative; 0 is no limit")
	}
	return n, err
}

// String implements flag.Value. Equal limits have equal texts, because members compare them.
func (v clientLimitValue) String() string {
	if v.p == nil {
		return ""
	}
	items := []string{strconv.Itoa(v.p.Default)}
	for _, user := range slices.Sorted(maps.Keys(v.p.ByUser)) {
		most := unlimitedWord
		if n := v.p.ByUser[user]; n != 0 {
			most = strconv.Itoa(n)
		}
		items = append(items, user+"="+most)
	}
	return strings.Join(items, ",")
}
