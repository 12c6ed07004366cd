package input

import (
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// Variables has the values of environment variables by name.
type Variables map[string]string

// ParseEnviron returns the variables of a list of "NAME=value".
func ParseEnviron(environ []string) Variables {
	v := Variables{}
	for _, pair := range environ {
		name, value, _ := strings.Cut(pair, "=")
		v[name] = value
	}
	return v
}

// List returns the variables as "NAME=value", sorted by name.
func (v Variables) List() (environ []string) {
	for _, name := range slices.Sorted(maps.Keys(v)) {
		environ = append(environ, name+"="+v[name])
	}
	return environ
}

// IsSetting reports whether a variable may configure a member.
func IsSetting(name string) bool {
	return strings.HasPrefix(name, "ETCD_") || strings.HasPrefix(name, "DOLMEN_")
}

const blanks = " \t"

// assignment matches a line up to its value. The groups are "export", the name and "=".
var assignment = regexp.MustCompile(`^[ \t]*(export[ \t]+)?([A-Za-z_][\w.-]*)[ \t]*(=|$)`)

// AddFile adds the variables of an environment file. Values have systemd's syntax. As in Docker, a
// name without "=" takes its value from inherited. The notes name the lines that the two programs
// read differently.
func (v Variables) AddFile(text string, inherited Variables) (notes []string, err error) {
	if strings.Contains(text, "\x00") {
		return nil, errors.New("the file is binary or encoded as UTF-16; save it as UTF-8")
	}
	text, hasBOM := strings.CutPrefix(text, "\ufeff")
	if hasBOM && IsSetting(text) {
		notes = append(notes, "line 1 was read, but systemd ignores it because of its byte order mark")
	}
	text = strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(text)

	for number := 1; text != ""; {
		rest, note, err := v.addLine(text, inherited)
		if err != nil {
			return nil, fmt.Errorf("line %d: %w", number, err)
		}
		if note != "" {
			notes = append(notes, fmt.Sprintf("line %d %s", number, note))
		}
		number += strings.Count(text[:len(text)-len(rest)], "\n")
		text = rest
	}
	return notes, nil
}

// addLine adds the variable in the first line of text, if any, and returns the text after it.
func (v Variables) addLine(text string, inherited Variables) (rest, note string, err error) {
	line, rest, _ := strings.Cut(text, "\n")
	if content := strings.TrimSpace(line); content == "" || content[0] == '#' || content[0] == ';' {
		return rest, "", nil
	}
	match := assignment.FindStringSubmatch(line)
	if match == nil {
		return "", "", errors.New("expected NAME=value, or a comment that begins with #")
	}

	isExported, name, hasValue := match[1] != "", match[2], match[3] != ""
	if !hasValue {
		if value, ok := inherited[name]; ok {
			v[name] = value
		} else if IsSetting(name) {
			note = "has no value, and this environment has no " + name + " either"
		}
		return rest, note, nil
	}

	if v[name], rest, err = cutValue(text[len(match[0]):]); err != nil {
		return "", "", err
	}
	continues := len(text)-len(rest) > len(line)+1
	switch {
	case continues || IsSetting(name) && strings.Contains(line, `\`):
		note = "was read as systemd reads it; Docker keeps backslashes, and ends a value with its line"
	case IsSetting(name) && strings.Contains(line, "${"):
		note = "refers to a variable, which was not expanded; if a shell reads the file, load it and give --env"
	case IsSetting(name) && isExported:
		note = `was read, but systemd ignores it because of "export"`
	}
	return rest, note, nil
}

// cutValue returns the value at the start of text, and the text after the value's last line. A
// value consists of any number of quoted parts, and then one part in which quotes have no meaning.
func cutValue(text string) (value, rest string, err error) {
	var parts strings.Builder
	for {
		text = strings.TrimLeft(text, blanks)
		var part string
		var isClosed bool
		switch {
		case strings.HasPrefix(text, `'`):
			part, text, isClosed = strings.Cut(text[1:], `'`)
		case strings.HasPrefix(text, `"`):
			part, text, isClosed = cutDoubleQuoted(text[1:])
		default:
			part, text = cutUnquoted(text)
			return parts.String() + part, text, nil
		}
		if !isClosed {
			return "", "", errors.New("the closing quote is missing")
		}
		parts.WriteString(part)
	}
}

// cutDoubleQuoted splits text at the closing quote. Backslashes work as in a shell.
func cutDoubleQuoted(text string) (value, rest string, isClosed bool) {
	var b []byte
	for i := 0; i < len(text); i++ {
		switch {
		case text[i] == '"':
			return string(b), text[i+1:], true
		case strings.HasPrefix(text[i:], "\\\n"):
			i++
		case text[i] == '\\' && i+1 < len(text) && strings.IndexByte("\"\\`$", text[i+1]) >= 0:
			i++
			b = append(b, text[i])
		default:
			b = append(b, text[i])
		}
	}
	return "", "", false
}

// cutUnquoted splits text at the first line end that is not escaped. It drops trailing blanks.
func cutUnquoted(text string) (value, rest string) {
	var b strings.Builder
	for {
		at := strings.IndexAny(text, "\\\n")
		if at < 0 || text[at] == '\n' {
			last, rest, _ := strings.Cut(text, "\n")
			return b.String() + strings.TrimRight(last, blanks), rest
		}
		end := min(at+2, len(text))
		b.WriteString(text[:at] + strings.TrimSuffix(text[at+1:end], "\n"))
		text = text[end:]
	}
}
