package shell

import (
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// plainCommand is a parsed command, with its variables expanded.
type plainCommand struct {
	assignments  []string // as NAME=VALUE
	words        []string // the program and its arguments
	redirections []redirection

	// isExec is true if "exec" precedes the words.
	isExec bool
}

// redirection sends the output for a file descriptor, which is 1 or 2, to the present target of
// another one, or to nowhere.
type redirection struct{ from, to int }

// nowhere stands for /dev/null in a redirection.
const nowhere = 0

const (
	blanks = " \t"

	// special has the characters that need a real shell unless they are quoted. That is true of "#"
	// and "~" only at the beginning of a word.
	special = "|&;<>()`*?[\n"

	variableName = `[A-Za-z_]\w*`
)

// parser reads a command. Its errors quote at most one character, because commands have passwords.
type parser struct {
	rest     string // the unread text
	getenv   func(name string) string
	variable *regexp.Regexp

	// assigned has the variables that the present command has set so far.
	assigned []string
}

// parse parses the argument of "sh -c" into the commands between its "||".
func parse(text string, getenv func(name string) string) (all []plainCommand, err error) {
	p := parser{
		rest: strings.Trim(text, blanks+"\n"), getenv: getenv,
		variable: regexp.MustCompile(`^(?:` + variableName + `|\{` + variableName + `\})`),
	}
	for hasNext := true; hasNext; p.rest, hasNext = strings.CutPrefix(p.rest, "||") {
		c, err := p.readCommand()
		if err != nil {
			return nil, err
		}
		all = append(all, c)
	}
	return all, nil
}

// readCommand reads up to the next "||" outside quotes.
func (p *parser) readCommand() (c plainCommand, err error) {
	assignment := regexp.MustCompile(`^(` + variableName + `)=`)
	redirection := regexp.MustCompile(`^\d*>`)
	p.rest, p.assigned = strings.TrimLeft(p.rest, blanks+"\n"), nil // a line may end with "||"

	takesAssignments := true
	for p.skipBlanks(); p.rest != "" && !strings.HasPrefix(p.rest, "||"); p.skipBlanks() {
		if redirection.MatchString(p.rest) {
			r, err := p.readRedirection()
			if err != nil {
				return c, err
			}
			c.redirections = append(c.redirections, r)
			continue
		}

		name := assignment.FindStringSubmatch(p.rest)
		takesAssignments = takesAssignments && name != nil
		word, isQuoted, err := p.readWord(takesAssignments)
		switch {
		case err != nil:
			return c, err
		case takesAssignments:
			c.assignments, p.assigned = append(c.assignments, word), append(p.assigned, name[1])
		case word != "" || isQuoted: // an empty variable alone is no word
			c.words = append(c.words, word)
		}
	}

	if len(c.words) > 0 && c.words[0] == "exec" {
		c.words, c.isExec = c.words[1:], true
	}
	return c, c.check()
}

// check returns an error unless the command has a program, or is an "exit" with at most a status.
func (c plainCommand) check() error {
	if len(c.words) == 0 {
		return errors.New("the command is empty")
	}
	if c.words[0] == "exit" && len(c.words) > 1 {
		if _, err := strconv.ParseUint(c.words[1], 10, 16); err != nil || len(c.words) > 2 {
			return errors.New("exit takes only a number")
		}
	}
	return nil
}

// skipBlanks skips the blanks and the continued lines between words.
func (p *parser) skipBlanks() {
	for isContinued := true; isContinued; {
		p.rest, isContinued = strings.CutPrefix(strings.TrimLeft(p.rest, blanks), "\\\n")
	}
}

// readRedirection reads a redirection such as ">/dev/null" or "2>&1".
func (p *parser) readRedirection() (redirection, error) {
	found := regexp.MustCompile(`^([12]?)>(?:&([12])|>?[ \t]*/dev/null)([ \t|]|$)`).FindStringSubmatch(p.rest)
	if found == nil {
		return redirection{}, errors.New("can redirect output only to /dev/null, &1 or &2")
	}
	p.rest = p.rest[len(found[0])-len(found[3]):]
	return redirection{
		from: map[string]int{"": 1, "1": 1, "2": 2}[found[1]],
		to:   map[string]int{"": nowhere, "1": 1, "2": 2}[found[2]],
	}, nil
}

// readWord reads up to the next blank, "|" or ">" outside quotes. isQuoted is true if it had
// quotes.
func (p *parser) readWord(isAssignment bool) (word string, isQuoted bool, err error) {
	if strings.ContainsAny(p.rest[:1], special+"#~") {
		return "", false, fmt.Errorf("cannot use %q", p.rest[0])
	}

	isPattern := false
	for p.rest != "" && !strings.ContainsAny(p.rest[:1], blanks+"|>") {
		var part string
		switch c := p.next(); {
		case c == "'":
			var isClosed bool
			if part, p.rest, isClosed = strings.Cut(p.rest, "'"); !isClosed {
				err = errOpenQuote
			}
			isQuoted = true
		case c == `"`:
			part, err = p.readDoubleQuoted(isAssignment)
			isQuoted = true
		case c == `\` && p.rest != "":
			part = p.readEscaped()
		case c == "$":
			if part, err = p.readVariable(isAssignment); !isAssignment && strings.ContainsAny(part, blanks+"\n") {
				err = errors.New("a variable with spaces needs double quotes")
			}
			isPattern = isPattern || !isAssignment && strings.ContainsAny(part, "*?[")
		case strings.Contains(special, c), c == "~" && isAssignment && beginsPath(word):
			err = fmt.Errorf("cannot use %q", c[0])
		default:
			part = c
		}
		if err != nil {
			return "", false, err
		}
		word += part
	}

	if isPattern && matchesFiles(word) {
		return "", false, errors.New("a variable that matches the names of files needs double quotes")
	}
	return word, isQuoted, nil
}

// beginsPath reports whether a real shell would expand a "~" after this part of an assignment.
func beginsPath(assignment string) bool {
	_, value, _ := strings.Cut(assignment, "=")
	return value == "" || strings.HasSuffix(value, ":")
}

// matchesFiles reports whether a real shell would replace a pattern by the names of files. It
// leaves other patterns as they are, such as a password with a "*".
func matchesFiles(pattern string) bool {
	names, _ := filepath.Glob(strings.ReplaceAll(pattern, "[!", "[^")) // a malformed pattern matches nothing
	return len(names) > 0
}

var errOpenQuote = errors.New("a quote is not closed")

// readDoubleQuoted reads a text after its opening quote, and the closing one.
func (p *parser) readDoubleQuoted(isAssignment bool) (text string, err error) {
	for p.rest != "" {
		c := p.next()
		switch {
		case c == `"`:
			return text, nil
		case c == "`":
			err = fmt.Errorf("cannot use %q", c[0])
		case c == "$":
			c, err = p.readVariable(isAssignment)
		case c == `\` && strings.IndexAny(p.rest, "$`\"\\\n") == 0:
			c = p.readEscaped()
		}
		if err != nil {
			return "", err
		}
		text += c
	}
	return "", errOpenQuote
}

// readVariable reads a name after "$", and returns the value of that variable. It fails if a real
// shell might use another value than that of the environment.
func (p *parser) readVariable(isAssignment bool) (string, error) {
	text := p.variable.FindString(p.rest)
	p.rest = p.rest[len(text):]
	name := strings.Trim(text, "{}")
	value := p.getenv(name)

	setByShell := strings.Fields("_ IFS LINENO OPTIND PPID PS1 PS2 PS4 PWD")
	switch {
	case name == "", name == text && regexp.MustCompile(`^(\\\n)+\w`).MatchString(p.rest): // the name goes on
		return "", errors.New("cannot use '$' except as $NAME or ${NAME}")
	case slices.Contains(setByShell, name), name == "PATH" && value == "":
		return "", errors.New("cannot use a variable that a real shell sets itself")
	case isAssignment && slices.Contains(p.assigned, name):
		return "", errors.New("an assignment cannot use an earlier one")
	}
	return value, nil
}

// readEscaped reads the byte after a backslash. A newline there only continues the line.
func (p *parser) readEscaped() string { return strings.TrimSuffix(p.next(), "\n") }

// next reads one byte.
func (p *parser) next() (c string) {
	c, p.rest = p.rest[:1], p.rest[1:]
	return c
}
