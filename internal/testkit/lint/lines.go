package lint

import (
	"cmp"
	"go/ast"
	"go/token"
	"slices"
	"strconv"
	"strings"
)

// LogLine is a warning, an error or a fatal line that the program may write into its log.
type LogLine struct {
	Level string
	// Text has "..." in the place of each part that is computed at run time.
	Text string
}

// computed stands for a part of a text that the source does not have.
const computed = "..."

// logCall describes a function that logs one of its arguments.
type logCall struct {
	level    string
	argument int
}

// logCalls returns the functions that log a text, by name: zap's methods, and wrappers of them.
func logCalls() map[string]logCall {
	return map[string]logCall{
		"Warn": {"warn", 0}, "Error": {"error", 0}, "Fatal": {"fatal", 0},
		"warn": {"warn", 0}, "suspect": {"warn", 0}, "logWrongMethod": {"warn", 0}, "propose": {"warn", 1},
		"logFatal": {"fatal", 1},
	}
}

// textChoosers returns the functions whose results are logged, with the level.
func textChoosers() map[string]string {
	return map[string]string{"summarizeFailure": "fatal", "fetchErrorText": "warn"}
}

// LogLines finds the warnings, errors and fatal lines of the program in its source. They are
// ordered by level, the most severe first, and then by text. Lines whose whole text is computed at
// run time are left out.
func LogLines(files []*File) []LogLine {
	var lines []LogLine
	for _, f := range files {
		if !f.IsTest() && !strings.HasPrefix(f.Package, "internal/testkit/") {
			lines = append(lines, logLinesIn(f.Syntax, stringConstants(files, f.Package))...)
		}
	}

	levels := []string{"fatal", "error", "warn"}
	slices.SortFunc(lines, func(a, b LogLine) int {
		return cmp.Or(slices.Index(levels, a.Level)-slices.Index(levels, b.Level),
			cmp.Compare(strings.ToLower(a.Text), strings.ToLower(b.Text)), cmp.Compare(a.Text, b.Text))
	})
	return slices.Compact(lines)
}

func logLinesIn(file *ast.File, known constants) (lines []LogLine) {
	add := func(level string, e ast.Expr) {
		if text := known.text(e); strings.ReplaceAll(text, computed, "") != "" {
			lines = append(lines, LogLine{Level: level, Text: text})
		}
	}

	calls, choosers := logCalls(), textChoosers()
	var chosenLevel string // of the results of the function that is being inspected
	ast.Inspect(file, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.FuncDecl:
			chosenLevel = choosers[n.Name.Name]
		case *ast.ReturnStmt:
			if chosenLevel != "" && len(n.Results) == 1 {
				add(chosenLevel, n.Results[0])
			}
		case *ast.CallExpr:
			if call, ok := calls[calledName(n)]; ok && call.argument < len(n.Args) {
				add(call.level, n.Args[call.argument])
			}
		}
		return true
	})
	return lines
}

// calledName returns the name of the function or method that is called, without its receiver.
func calledName(call *ast.CallExpr) string {
	switch fn := call.Fun.(type) {
	case *ast.Ident:
		return fn.Name
	case *ast.SelectorExpr:
		return fn.Sel.Name
	}
	return ""
}

// constants has the expressions of constants, by name.
type constants map[string]ast.Expr

// stringConstants returns the constants at the top level of a package.
func stringConstants(files []*File, pkg string) constants {
	known := constants{}
	for _, f := range files {
		if f.Package != pkg || f.IsTest() {
			continue
		}
		for _, decl := range f.Syntax.Decls {
			if group, ok := decl.(*ast.GenDecl); ok && group.Tok == token.CONST {
				known.add(group)
			}
		}
	}
	return known
}

func (c constants) add(group *ast.GenDecl) {
	for _, spec := range group.Specs {
		if named, ok := spec.(*ast.ValueSpec); ok {
			for i, value := range named.Values {
				c[named.Names[i].Name] = value
			}
		}
	}
}

// text returns the string that an expression has, with [computed] for the unknown parts.
func (c constants) text(e ast.Expr) string {
	switch e := e.(type) {
	case *ast.BasicLit:
		if text, err := strconv.Unquote(e.Value); err == nil {
			return text
		}
	case *ast.Ident:
		if value, ok := c[e.Name]; ok {
			return c.text(value)
		}
	case *ast.BinaryExpr:
		return c.text(e.X) + c.text(e.Y)
	}
	return computed
}
