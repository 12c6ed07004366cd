package command

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

const (
	prefixFlag = "prefix"
	// prefixAnnotation marks the flag of a KeyArguments.
	prefixAnnotation = "dolmen_prefix"
	// barePrefix is the value of --prefix if it was given without one. No argument of a process can
	// contain a zero byte.
	barePrefix = "\x00"
)

// KeyArguments names the keys of a command: a single key, or a prefix. The prefix is either the
// value of --prefix, or as in etcdctl the argument, with --prefix anywhere on the line.
type KeyArguments struct{ prefix string }

// AddFlag defines --prefix.
func (k *KeyArguments) AddFlag(flags *pflag.FlagSet) {
	flags.StringVar(&k.prefix, prefixFlag, "",
		"select all keys with this prefix; \"KEY --prefix\" works too, as in etcdctl; \"\" selects all keys")
	flags.Lookup(prefixFlag).Annotations = map[string][]string{prefixAnnotation: nil}
}

// Parse returns the key or the prefix that a command was given. It accepts these forms:
//
//	KEY                    a single key
//	--prefix KEYS/         a prefix, as the value of the flag
//	KEYS/ --prefix         a prefix, as the argument; the flag then has the value barePrefix
//	KEY --prefix=BOOLEAN   a prefix if true, and a single key if false, as in etcdctl
func (k *KeyArguments) Parse(cmd *cobra.Command, args []string) (key string, isPrefix bool, err error) {
	// Any --prefix selects a prefix, except in KEY --prefix=false, which the switch below handles.
	isPrefix = cmd.Flags().Changed(prefixFlag)

	// A value of --prefix such as "true" or "0" counts as a boolean only if there is exactly one
	// key besides it. Otherwise it is the prefix itself. An argument such as 14:30 does not count
	// as that key: it is probably the second word of an unquoted time.
	hasOneKey := len(args) == 1 && !IsClockTime(args[0])
	flagAsBool, boolErr := strconv.ParseBool(k.prefix)
	keys := args // all keys and prefixes that were given; there must be exactly one
	switch {
	case hasOneKey && boolErr == nil: // KEY --prefix=BOOLEAN
		isPrefix = flagAsBool
	case isPrefix && k.prefix != barePrefix: // --prefix KEYS/
		keys = append([]string{k.prefix}, args...)
	}

	switch {
	case len(keys) > 1 && slices.ContainsFunc(keys, IsClockTime):
		return "", false, ErrUnquotedTime
	case len(keys) > 1:
		return "", false, fmt.Errorf("%s takes one key or --prefix; for several keys call it several times",
			cmd.CommandPath())
	case len(keys) == 0, keys[0] == "" && !isPrefix: // only a prefix may be empty
		return "", false, fmt.Errorf("the key is missing; type:\n  %[1]s KEY\n  %[1]s --prefix KEYS/",
			cmd.CommandPath())
	}
	return keys[0], isPrefix, nil
}

// markBarePrefix returns the arguments of the program, with "=" and barePrefix appended to each
// --prefix that has no value. This is necessary because pflag cannot parse an optional value that
// follows as an argument of its own. Only commands that use KeyArguments are affected.
//
// --prefix has no value in each of these cases: it comes after the key, another flag follows it,
// only "-- KEY" follows it, or it is the last argument.
func markBarePrefix(root *cobra.Command, args []string) []string {
	cmd, _, err := root.Find(args)
	if err != nil || !usesKeyArguments(cmd) {
		return args
	}
	cmd.InitDefaultHelpFlag() // so that findFlag knows --help, which cobra would define only later

	args = slices.Clone(args)
	// The first positional arguments are the words that name the command, and the key follows them.
	// CommandPath has a space before each of these words.
	commandWords := strings.Count(cmd.CommandPath(), " ")
	positionalsSeen := 0
	for i := 0; i < len(args) && args[i] != "--"; i++ {
		if !strings.HasPrefix(args[i], "-") {
			positionalsSeen++
			continue
		}

		f, hasOwnValue := findFlag(cmd.Flags(), args[i])
		isSwitch := f != nil && f.NoOptDefVal != ""
		isAfterKey := positionalsSeen > commandWords
		switch {
		case f == nil, hasOwnValue, isSwitch: // the next argument is no value of this flag
		case f.Name == prefixFlag && (isAfterKey || endsFlag(cmd.Flags(), args[i+1:])):
			args[i] += "=" + barePrefix
		default:
			i++ // skip the value of the flag
		}
	}
	return args
}

// usesKeyArguments reports whether a command has the flag --prefix of a KeyArguments.
func usesKeyArguments(cmd *cobra.Command) bool {
	f := cmd.Flags().Lookup(prefixFlag)
	if f == nil {
		return false
	}
	_, isMarked := f.Annotations[prefixAnnotation]
	return isMarked
}

// endsFlag reports whether the arguments after a flag cannot begin with its value.
func endsFlag(flags *pflag.FlagSet, rest []string) bool {
	onlyKeyFollows := len(rest) == 2 && rest[0] == "--" // as in: --prefix -- KEY
	if len(rest) == 0 || onlyKeyFollows {
		return true
	}
	f, _ := findFlag(flags, rest[0])
	return f != nil
}

// findFlag returns the flag that an argument names exactly, nil if there is none.
func findFlag(flags *pflag.FlagSet, arg string) (f *pflag.Flag, hasValue bool) {
	name, _, hasValue := strings.Cut(arg, "=")
	if long, isLong := strings.CutPrefix(name, "--"); isLong {
		return flags.Lookup(long), hasValue
	}
	if len(name) == 2 && name[0] == '-' {
		return flags.ShorthandLookup(name[1:]), hasValue
	}
	return nil, false
}
