package console

import (
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
)

// readSources returns the files that match a pattern, without tests.
func readSources(t *testing.T, pattern string) map[string]string {
	names, err := filepath.Glob(pattern)
	require.NoError(t, err)
	require.NotEmpty(t, names)
	all := map[string]string{}
	for _, name := range names {
		text, err := os.ReadFile(name)
		require.NoError(t, err)
		if !strings.HasSuffix(name, "_test.go") {
			all[name] = string(text)
		}
	}
	return all
}

// listGoTexts returns the literals that Go code passes to pages: as an argument of say or
// errors.New, as a Title or Error, or as the result of explain.
func listGoTexts(t *testing.T) (texts []string) {
	add := func(n ast.Node) bool {
		if literal, ok := n.(*ast.BasicLit); ok && literal.Kind == token.STRING {
			text, err := strconv.Unquote(literal.Value)
			require.NoError(t, err)
			texts = append(texts, text)
		}
		return true
	}
	isNamed := func(e ast.Expr, names ...string) bool {
		if selector, ok := e.(*ast.SelectorExpr); ok {
			e = selector.Sel
		}
		name, ok := e.(*ast.Ident)
		return ok && slices.Contains(names, name.Name)
	}
	for name, source := range readSources(t, "*.go") {
		file, err := parser.ParseFile(token.NewFileSet(), name, source, 0)
		require.NoError(t, err)
		for n := range ast.Preorder(file) {
			switch n := n.(type) {
			case *ast.CallExpr:
				if isNamed(n.Fun, "say", "New") && len(n.Args) > 0 {
					add(n.Args[0])
				}
			case *ast.KeyValueExpr:
				if isNamed(n.Key, "Title", "Error") {
					add(n.Value)
				}
			case *ast.AssignStmt:
				for i, value := range n.Rhs {
					if isNamed(n.Lhs[i], "Title", "Error") {
						add(value)
					}
				}
			case *ast.FuncDecl:
				if n.Name.Name == "explain" {
					ast.Inspect(n, add)
				}
			}
		}
	}
	return slices.DeleteFunc(texts, func(text string) bool { return text == "" })
}

// TestTranslations: each text of the pages has a translation with the same values, and each
// translation has a text.
func TestTranslations(t *testing.T) {
	texts := slices.AppendSeq(listGoTexts(t), maps.Values(viewNames))
	action, shown := regexp.MustCompile(`(?s){{.*?}}`),
		regexp.MustCompile(`>[^<]*|(?:title|placeholder|aria-label|alt)="[^"]*`)
	for name, source := range readSources(t, "*.html") {
		for _, found := range regexp.MustCompile(`[{(]t "([^"]*)"`).FindAllStringSubmatch(source, -1) {
			texts = append(texts, found[1])
		}
		for _, text := range shown.FindAllString(action.ReplaceAllString(source, ""), -1) {
			require.NotRegexp(t, `[>"].*\pL`, strings.NewReplacer("\n", " ", ">Dolmen", ">").Replace(text),
				"%s has a text without t", name)
		}
	}
	texts = append(texts, diagnosis.Tabulate(nil)[0]...)

	// Package kubernetes has the texts about its objects.
	texts = append(texts, kubernetes.WouldReclaim, kubernetes.WouldDropVersion)
	for _, source := range readSources(t, "../../kubernetes/*.go") {
		source = regexp.MustCompile(`" \+\n\s*"`).ReplaceAllString(source, "") // join wrapped texts
		for _, found := range regexp.MustCompile(`(?:Reason|Hazard) += "(.*)"`).FindAllStringSubmatch(source, -1) {
			texts = append(texts, found[1])
		}
	}

	verbs := func(text string) (all []string) {
		for _, found := range regexp.MustCompile(`%(?:\[\d\])?([.\d]*[a-z%])`).FindAllStringSubmatch(text, -1) {
			all = append(all, found[1])
		}
		return all
	}
	for _, text := range texts {
		if translation := loadChinese()[text]; translation == "" {
			t.Errorf("chinese.txt lacks the line: %s => ", text)
		} else {
			require.ElementsMatch(t, verbs(text), verbs(translation), text)
		}
	}
	for text := range loadChinese() {
		if !slices.Contains(texts, text) {
			t.Errorf("no page has this text of chinese.txt: %s", text)
		}
	}
}

func TestChooseLanguage(t *testing.T) {
	for _, c := range []struct {
		accepted, cookie, query string
		want                    language
	}{
		{"", "", "", english},
		{"zh-CN,zh;q=0.9,en;q=0.8", "", "", chinese},
		{"de, en;q=0.5, ZH-tw;q=0.7", "", "", chinese},
		{"en-US,zh", "", "", english},
		{"zh;q=0", "", "", english},
		{"zh", "en", "", english},
		{"zh", "de", "", chinese},
		{"en", "en", "zh", chinese},
	} {
		r := httptest.NewRequest(http.MethodGet, "/keys?language="+c.query, nil)
		r.Header.Set("Accept-Language", c.accepted)
		r.AddCookie(&http.Cookie{Name: languageCookie, Value: c.cookie})
		require.Equal(t, c.want, chooseLanguage(r), "%+v", c)
	}
}

// TestOwnPages: after a sign-in or a change of the language, the browser can return to each page.
func TestOwnPages(t *testing.T) {
	for name := range pageReaders {
		require.Equal(t, name+"?key=%FF&language=zh-Hans",
			english.linkOther(httptest.NewRequest(http.MethodGet, "/a/"+name+"?key=%FF&language=en", nil)).Address)
		require.NotNil(t, loadTemplates()[chinese].Lookup(name))
	}
	require.Equal(t, "sign-in?language=en",
		chinese.linkOther(httptest.NewRequest(http.MethodPost, "/sign-in", nil)).Address)
}
