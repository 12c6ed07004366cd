// Package lint checks the rules of this code base that no general tool knows: the order of the
// folders, that packages are documented, and that tests do not sleep, or skip without a reason.
//
// It reads source only and resolves no types, so that it runs in a second and on code that does not
// compile yet. Its own tests run it on small bad sources, and TestModule on this module.
package lint

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"sort"
	"strconv"
	"strings"
)

// module is the import path of the root.
const module = "github.com/dolmen-io/dolmen"

// File is one parsed source file.
type File struct {
	Path    string // relative to the module's root, with slashes
	Package string // the folder of Path; "." at the root
	Syntax  *ast.File

	fileSet *token.FileSet
}

// IsTest reports whether the file is only built into tests: by its own name, or because its package
// is a suite that tests call.
func (f *File) IsTest() bool { return f.isTestFile() || strings.HasSuffix(f.Package, "test") }

func (f *File) isTestFile() bool { return strings.HasSuffix(f.Path, "_test.go") }

func (f *File) lineOf(pos token.Pos) int { return f.fileSet.Position(pos).Line }

// Imports are the paths that the file imports.
func (f *File) Imports() []string {
	var all []string
	for _, spec := range f.Syntax.Imports {
		// The parser has accepted the literal.
		if p, err := strconv.Unquote(spec.Path.Value); err == nil {
			all = append(all, p)
		}
	}
	return all
}

// Finding is one violation of a rule.
type Finding struct {
	Path string // file or folder
	Line int    // 0 if it is about the whole
	Text string // what is wrong and what to do
}

func (f Finding) String() string {
	if f.Line == 0 {
		return f.Path + ": " + f.Text
	}
	return fmt.Sprintf("%s:%d: %s", f.Path, f.Line, f.Text)
}

func (f *File) newFinding(pos token.Pos, format string, args ...any) Finding {
	return Finding{Path: f.Path, Line: f.lineOf(pos), Text: fmt.Sprintf(format, args...)}
}

// Parse parses one file. Path is relative to the module's root.
func Parse(name string, source []byte) (*File, error) {
	set := token.NewFileSet()
	syntax, err := parser.ParseFile(set, name, source, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil {
		return nil, err
	}
	return &File{
		Path:    name,
		Package: path.Dir(name),
		Syntax:  syntax,
		fileSet: set,
	}, nil
}

// Load parses the hand-written files of the module at root. Modules nested in it, hidden folders,
// testdata and generated files are left out.
func Load(root string) ([]*File, error) {
	var files []*File
	err := filepath.WalkDir(root, func(full string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		name, err := filepath.Rel(root, full)
		if err != nil {
			return err
		}
		if entry.IsDir() {
			return skipFolder(full, name)
		}
		if !strings.HasSuffix(name, ".go") {
			return nil
		}
		source, err := os.ReadFile(full)
		if err != nil {
			return err
		}
		file, err := Parse(filepath.ToSlash(name), source)
		if err != nil {
			return err
		}
		if !ast.IsGenerated(file.Syntax) {
			files = append(files, file)
		}
		return nil
	})
	return files, err
}

func skipFolder(full, name string) error {
	if name == "." {
		return nil
	}
	base := filepath.Base(name)
	if strings.HasPrefix(base, ".") || strings.HasPrefix(base, "_") || base == "testdata" {
		return filepath.SkipDir
	}
	if _, err := os.Stat(filepath.Join(full, "go.mod")); err == nil {
		return filepath.SkipDir
	}
	return nil
}

// Check runs every rule. The findings are in the order of their paths.
func Check(files []*File) []Finding {
	var all []Finding
	for _, rule := range []func([]*File) []Finding{checkDocs, checkForbidden} {
		all = append(all, rule(files)...)
	}
	sort.SliceStable(all, func(i, j int) bool {
		if all[i].Path != all[j].Path {
			return all[i].Path < all[j].Path
		}
		return all[i].Line < all[j].Line
	})
	return all
}

// exceptions are the functions ("path:Function") that may sleep in a test, or be an init
// function, each with the reason.
// Paths are relative to the module.
func exceptions() map[string]string {
	return map[string]string{
		"cmd/dolmen/startup/startup.go:init":                           "the first garbage collection would begin before main",
		"internal/watch/model_test.go:client.churn":                    "paces the load; nothing waits for it",
		"internal/watch/model_test.go:client.read":                     "paces the load; nothing waits for it",
		"browser/overview_test.go:TestOverview":                        "lets the charts fill for the screenshots",
		"browser/overview_test.go:useCluster":                          "paces the load; nothing waits for it",
		"chart/jobs_test.go:jobCluster.killLeader":                     "measures the calls of a fixed period",
		"chart/jobs_test.go:jobCluster.compactAndKill":                 "kube-apiserver does not show that no rebuild is to come",
		"large/capacity.go:store.probeCompaction":                      "paces the load; nothing waits for it",
		"load/load_test.go:TestSlowRequests":                           "imitates a slow server",
		"load/load_test.go:TestRate":                                   "imitates a slow server",
		"measure/machine.go:Report.WatchIdle":                          "measures the idle time of one second",
		"requests/target.go:target.resume":                             "a member does not show when it has noticed a silent connection",
		"internal/peers/handler_test.go:TestClockDifference":           "imitates a slow member",
		"compat/identity_test.go:TestExpiredSimpleToken":               "each use of a token would extend its life",
		"compat/jwt_test.go:TestExpiringSignedToken":                   "waits for a token to expire",
		"compat/target.go:target.agreeOnLeader":                        "polls a condition",
		"leases/leases_test.go:TestManyLeases":                         "paces the changes of the leader",
		"chart/mishaps_test.go:undoFromBackup":                         "a user waits too, and the undo must find the state without a full backup",
		"chart/mishaps_test.go:undoEncrypted":                          "gives the controllers time to delete something again",
		"chart/mishaps_test.go:undoInOtherStore":                       "stores agree on times only to within seconds",
		"chart/shop_test.go:shop.checkReady":                           "polls a condition",
		"chart/shop_test.go:shop.requireWhole":                         "gives Kubernetes' repair loops time to do harm",
		"chart/undelete_test.go:undoAfterKill":                         "lets the controllers work on half a namespace",
		"chart/undelete_test.go:undoKind":                              "the garbage collector does not show when it stops watching",
		"chart/undelete_test.go:raceForAddresses":                      "lets addresses age",
		"failover/load_test.go:cluster.loseLeader":                     "chooses a random moment",
		"rented/parts.go:cluster.measureReturn":                        "measures for a fixed time",
		"scale/members.go:cluster.measureRest":                         "measures for a fixed time",
		"standby/backup_test.go:TestBackupDuringBreak":                 "keeps times apart that the archive has only in marks",
		"standby/harm_test.go:etcdTrial.run":                           "measures for a fixed time",
		"standby/harm_test.go:merelyFollow":                            "outlasts the deadline of a watch",
		"standby/harm_test.go:fallBehind":                              "gives the standby time to do harm",
		"standby/harm_test.go:TestCopyNeedsHeadroom":                   "gives the standby time to try again",
		"standby/kubernetes_test.go:cluster.compactAfterProgress":      "lets a revision age",
		"standby/switch_test.go:interruptSwitch":                       "is the length of the fault",
		"operator/operator_test.go:poll":                               "polls a condition",
		"integration/recovery_flags_test.go:TestRecoveryWithEmptyDisk": "staggers the starts of members",
		"integration/recovery_lostdata_test.go:TestRecoveryOfLostData": "staggers the starts of members",
	}
}

// checkDocs demands a package comment that begins as godoc wants it.
func checkDocs(files []*File) []Finding {
	documented := map[string]bool{}
	names := map[string]string{}
	for _, f := range files {
		if f.isTestFile() {
			continue
		}
		name := f.Syntax.Name.Name
		names[f.Package] = name
		if doc := f.Syntax.Doc.Text(); strings.HasPrefix(doc, "Package "+name+" ") ||
			name == "main" && strings.HasPrefix(doc, "Command ") {
			documented[f.Package] = true
		}
	}
	var all []Finding
	for pkg, name := range names {
		if !documented[pkg] {
			all = append(all, Finding{Path: pkg, Text: "package has no comment that begins \"Package " + name + " \""})
		}
	}
	return all
}

// functionName is "F" or "T.F".
func functionName(function *ast.FuncDecl) string {
	if function.Recv == nil || len(function.Recv.List) == 0 {
		return function.Name.Name
	}
	receiver := function.Recv.List[0].Type
	for {
		switch t := receiver.(type) {
		case *ast.StarExpr:
			receiver = t.X
		case *ast.IndexExpr:
			receiver = t.X
		case *ast.IndexListExpr:
			receiver = t.X
		case *ast.Ident:
			return t.Name + "." + function.Name.Name
		default:
			return function.Name.Name
		}
	}
}

// checkForbidden reports init functions, and code that makes tests flaky or skips them silently.
func checkForbidden(files []*File) []Finding {
	var all []Finding
	for _, f := range files {
		for _, decl := range f.Syntax.Decls {
			function, ok := decl.(*ast.FuncDecl)
			if ok && function.Recv == nil && function.Name.Name == "init" && exceptions()[f.Path+":init"] == "" {
				all = append(all, f.newFinding(function.Pos(),
					"no init functions: what a package needs is handed to it"))
			}
		}
		if f.IsTest() {
			all = append(all, forbiddenCalls(f)...)
		}
	}
	return all
}

// CheckTests applies the rules for tests to the files of a module that has only tests.
func CheckTests(files []*File) []Finding {
	all := checkDocs(files)
	for _, f := range files {
		all = append(all, forbiddenCalls(f)...)
	}
	return all
}

func forbiddenCalls(f *File) []Finding {
	var all []Finding
	excused := exceptions()
	for _, decl := range f.Syntax.Decls {
		if function, ok := decl.(*ast.FuncDecl); ok {
			if _, ok := excused[f.Path+":"+functionName(function)]; ok {
				continue
			}
		}
		all = append(all, forbiddenIn(f, decl)...)
	}
	return all
}

func forbiddenIn(f *File, decl ast.Decl) []Finding {
	var all []Finding
	// time.Sleep is the clock's inside testing/synctest: there it waits for nothing real.
	simulated := slices.Contains(f.Imports(), "testing/synctest")
	const noSleep = "no time.Sleep in a test: wait for the condition, or use testing/synctest"
	var loopEnd token.Pos

	ast.Inspect(decl, func(n ast.Node) bool {
		for _, statement := range statementsOf(n) {
			if isTimerWait(statement) && !simulated {
				all = append(all, f.newFinding(statement.Pos(), noSleep))
			}
		}

		switch n := n.(type) {
		case *ast.ForStmt, *ast.RangeStmt:
			loopEnd = max(loopEnd, n.End())
		case *ast.ExprStmt: // in a loop, it is the pause between two looks at a condition
			if strings.HasPrefix(types.ExprString(n.X), "deadline.Sleep(") && n.Pos() > loopEnd && !simulated {
				all = append(all, f.newFinding(n.Pos(), noSleep))
			}
		case *ast.SelectorExpr:
			switch name := types.ExprString(n); {
			case name == "time.Sleep" && !simulated:
				all = append(all, f.newFinding(n.Pos(), noSleep))
			case name == "slowtest.Skip" && !isTestFunction(decl):
				all = append(all, f.newFinding(n.Pos(), "call slowtest.Skip in the test itself, where make finds it"))
			}
		case *ast.CallExpr:
			if skipsWithoutReason(n) {
				all = append(all, f.newFinding(n.Pos(), "a skipped test must say why it cannot run here"))
			}
		}
		return true
	})
	return all
}

func isTestFunction(decl ast.Decl) bool {
	function, ok := decl.(*ast.FuncDecl)
	return ok && function.Recv == nil && strings.HasPrefix(function.Name.Name, "Test")
}

// skipsWithoutReason reports whether a call skips a test and gives no text. It recognizes the test
// by its name, which may also be that of a field.
func skipsWithoutReason(call *ast.CallExpr) bool {
	method, ok := call.Fun.(*ast.SelectorExpr)
	if !ok || !slices.Contains([]string{"Skip", "Skipf", "SkipNow"}, method.Sel.Name) {
		return false
	}
	receiver := types.ExprString(method.X)
	if !slices.Contains([]string{"t", "b", "f", "tb"}, receiver[strings.LastIndex(receiver, ".")+1:]) {
		return false
	}
	return len(call.Args) == 0 || strings.Trim(types.ExprString(call.Args[0]), "\"` ") == ""
}

// statementsOf returns the statements of a block or of a case. The condition of a case is not among
// them.
func statementsOf(n ast.Node) []ast.Stmt {
	switch n := n.(type) {
	case *ast.BlockStmt:
		return n.List
	case *ast.CaseClause:
		return n.Body
	case *ast.CommClause:
		return n.Body
	}
	return nil
}

// isTimerWait reports whether a statement is <-time.After(...), which is another way to sleep.
func isTimerWait(statement ast.Stmt) bool {
	expression, ok := statement.(*ast.ExprStmt)
	return ok && strings.HasPrefix(types.ExprString(expression.X), "<-time.After(")
}
