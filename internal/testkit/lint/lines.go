package lint

import (
	"cmp"
	"go/ast"
	"go/token"
	"slices"
	"strconv"
	"strings"
)

// LogLine is a line that the program may write into its log.
type LogLine struct {
	Level, Text string
	Fields      []string
}

// LogLines finds the log lines of the program in its source, ordered by text. It leaves out lines
// whose text is built at run time.
func LogLines(files []*File) []LogLine {
	var all []LogLine
	for _, f := range files {
		if f.IsTest() {
			continue
		}
		for _, decl := range f.Syntax.Decls {
			if fn, ok := decl.(*ast.FuncDecl); ok && fn.Body != nil {
				all = append(all, logLinesIn(fn)...)
			}
		}
	}
	slices.SortFunc(all, func(a, b LogLine) int {
		return cmp.Or(cmp.Compare(a.Text, b.Text), cmp.Compare(a.Level, b.Level))
	})
	// The same text with different fields in several places is one line for an operator.
	merged := all[:0]
	for _, l := range all {
		if n := len(merged); n > 0 && merged[n-1].Text == l.Text && merged[n-1].Level == l.Level {
			merged[n-1].Fields = append(merged[n-1].Fields, l.Fields...)
			continue
		}
		merged = append(merged, l)
	}
	for i := range merged {
		slices.Sort(merged[i].Fields)
		merged[i].Fields = slices.Compact(merged[i].Fields)
	}
	return merged
}

func logLinesIn(fn *ast.FuncDecl) (lines []LogLine) {
	// Fields that several lines share are variables of the function.
	shared := map[string][]string{}
	ast.Inspect(fn.Body, func(n ast.Node) bool {
		if assign, ok := n.(*ast.AssignStmt); ok {
			for i, to := range assign.Lhs {
				if name, ok := to.(*ast.Ident); ok && i < len(assign.Rhs) {
					shared[name.Name] = append(shared[name.Name], fieldsIn(assign.Rhs[i], nil)...)
				}
			}
		}
		return true
	})
	ast.Inspect(fn.Body, func(n ast.Node) bool {
		call, ok := n.(*ast.CallExpr)
		if !ok || len(call.Args) == 0 {
			return true
		}
		method, ok := call.Fun.(*ast.SelectorExpr)
		if ok && method.Sel.Name == "Check" && len(call.Args) == 2 {
			// Its level is a variable, and its fields are written apart.
			if text, ok := stringLiteral(call.Args[1]); ok && text != "" {
				lines = append(lines, LogLine{
					Level:  "varies",
					Text:   text,
					Fields: fieldsIn(&ast.FuncLit{Type: fn.Type, Body: fn.Body}, nil),
				})
			}
		}
		if !ok || !slices.Contains([]string{"Debug", "Info", "Warn", "Error", "Fatal", "Panic"}, method.Sel.Name) {
			return true
		}
		if text, ok := stringLiteral(call.Args[0]); ok {
			line := LogLine{Level: strings.ToLower(method.Sel.Name), Text: text}
			for _, arg := range call.Args[1:] {
				line.Fields = append(line.Fields, fieldsIn(arg, shared)...)
			}
			lines = append(lines, line)
		}
		return true
	})
	return lines
}

// fieldsIn returns the names of the fields that an expression makes, and those of the variables in
// it.
func fieldsIn(e ast.Expr, shared map[string][]string) (names []string) {
	ast.Inspect(e, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.CallExpr:
			made, ok := n.Fun.(*ast.SelectorExpr)
			if !ok || len(n.Args) == 0 {
				return true
			}
			if pkg, ok := made.X.(*ast.Ident); !ok || pkg.Name != "zap" {
				return true
			}
			if made.Sel.Name == "Error" && len(n.Args) == 1 {
				names = append(names, "error")
			} else if name, ok := stringLiteral(n.Args[0]); ok {
				names = append(names, name)
			}
		case *ast.Ident:
			names = append(names, shared[n.Name]...)
		}
		return true
	})
	return names
}

// stringLiteral returns a text that the source has as such, or in pieces.
func stringLiteral(e ast.Expr) (string, bool) {
	switch e := e.(type) {
	case *ast.BasicLit:
		text, err := strconv.Unquote(e.Value)
		return text, err == nil && e.Kind == token.STRING
	case *ast.BinaryExpr:
		left, first := stringLiteral(e.X)
		right, second := stringLiteral(e.Y)
		return left + right, first && second && e.Op == token.ADD
	}
	return "", false
}
