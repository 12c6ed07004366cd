package main

import (
	"flag"
	"fmt"
	"os"
	"strings"
	_ "unsafe" // for go:linkname

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// beforeCommand is a hook in cobra. Cobra calls it with the root of a tree of commands before it
// reads a command line.
//
//go:linkname beforeCommand github.com/spf13/cobra.preExecHookFn
var beforeCommand func(*cobra.Command)

// init has the program print flags instead of reading a command line: those of a member if
// PRINT_FLAGS is "member", otherwise those of the tree of commands whose root has this name.
// flag.BeforeParse exists only in the program that the tests build.
func init() {
	switch tree := os.Getenv("PRINT_FLAGS"); tree {
	case "":
	case "member":
		flag.BeforeParse = func(flags *flag.FlagSet) {
			flags.VisitAll(printMemberFlag)
			os.Exit(0)
		}
	default:
		beforeCommand = func(root *cobra.Command) {
			if root.Name() == tree {
				printCommand(root)
				os.Exit(0)
			}
		}
	}
}

// printLine prints the name of a thing and its value, which may be empty.
func printLine(name, value string) { fmt.Printf("%q %q\n", name, value) }

func printMemberFlag(f *flag.Flag) {
	printLine("a member: flag --"+f.Name, f.DefValue)
	if v, ok := f.Value.(interface{ IsBoolFlag() bool }); ok && v.IsBoolFlag() {
		printLine("a member: --"+f.Name+" without a value", "")
	}
}

func printCommand(c *cobra.Command) {
	path := c.CommandPath()
	printLine("command "+path, "")
	for _, alias := range c.Aliases {
		printLine("command "+path+" as "+alias, "")
	}
	c.InheritedFlags() // adds those of the parents to c.Flags
	c.Flags().VisitAll(func(f *pflag.Flag) {
		printLine(path+": flag --"+f.Name, strings.Trim(f.DefValue, "[]")) // a list takes a single value too
		if f.Shorthand != "" {
			printLine(path+": -"+f.Shorthand+" for --"+f.Name, "")
		}
		if f.NoOptDefVal != "" {
			printLine(path+": --"+f.Name+" without a value", f.NoOptDefVal)
		}
	})
	for _, child := range c.Commands() {
		printCommand(child)
	}
}
