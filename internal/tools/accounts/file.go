package accounts

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"github.com/dolmen-io/dolmen/internal/base/input"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// FileError is a mistake in a line of a file.
type FileError struct {
	Line int
	Text string
}

func (e *FileError) Error() string { return fmt.Sprintf("line %d: %s", e.Line, e.Text) }

// ErrEmptyFile is for a file without content, which is more likely the output of a failed command
// than a wish to remove all users.
var ErrEmptyFile = errors.New("the file is empty")

// File is the content of a file of users and roles.
type File struct {
	Set

	// listed has all revocations, also several for a name. Set.Revocations has only the last ones.
	listed []listedRevocation
	// mentions has each role of a user, in the order of the file.
	mentions []mention
	// origins has the name of the merged file that defines each user, role and setting.
	origins map[string]string
}

// listedRevocation is a revocation in a file. keys has the IDs of the cluster keys whose
// certificates it is about. Without any, it is about every key.
type listedRevocation struct {
	auth.Revocation
	keys []string
}

// NamesKeys reports whether a revocation of the file is only about certain cluster keys.
func (f *File) NamesKeys() bool {
	return slices.ContainsFunc(f.listed, func(r listedRevocation) bool { return len(r.keys) > 0 })
}

// SkipOtherKeys takes the revocations out of f.Revocations that are about none of a cluster's keys,
// and returns their names.
func (f *File) SkipOtherKeys(trusted []string) (skipped []string) {
	f.Revocations = nil
	isTrusted := func(id string) bool { return slices.Contains(trusted, id) }
	for _, r := range f.listed {
		if len(r.keys) == 0 || slices.ContainsFunc(r.keys, isTrusted) {
			f.addRevocation(r.Revocation)
		} else {
			skipped = append(skipped, r.Name)
		}
	}
	return skipped
}

// mention is a role in the list of a user.
type mention struct {
	role, origin string
	line         int
}

// parser keeps the first mistake. Its methods return empty results for a node with a mistake.
type parser struct {
	File
	err      error
	expanded int // the size of what aliases stand for, see maxExpansion
}

// Parse reads a file. It returns a *FileError for a mistake in its content.
func Parse(r io.Reader) (*File, error) {
	var document yaml.Node
	decoder := yaml.NewDecoder(r)
	switch err := decoder.Decode(&document); {
	case errors.Is(err, io.EOF), err == nil && isNull(document.Content[0]):
		return nil, ErrEmptyFile
	case err != nil:
		return nil, errors.New(strings.TrimPrefix(err.Error(), "yaml: "))
	}
	for {
		var next yaml.Node
		err := decoder.Decode(&next)
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil || !isNull(next.Content[0]) {
			return nil, errors.New("the file has a second document after ---; merge the two")
		}
	}

	p := &parser{File: File{Set: Set{Users: map[string]User{}, Roles: map[string]Role{}}}}
	if p.checkForms(document.Content[0], nil, 0); p.err != nil {
		return nil, p.err
	}

	top := p.readFields(document.Content[0], "authentication", "users", "roles", "revocations")
	if n := top["authentication"]; n != nil {
		if p.Authentication = Switch(p.readText(n)); p.Authentication != On && p.Authentication != Off {
			p.fail(n, "authentication must be on or off")
		}
	}
	p.eachEntry(top["revocations"], p.readRevocation)
	p.eachEntry(top["users"], func(name string, _, value *yaml.Node) { p.Users[name] = p.readUser(value) })
	p.eachEntry(top["roles"], func(name string, key, value *yaml.Node) {
		if name == auth.RootRole || strings.HasPrefix(name, auth.RevocationPrefix) {
			p.fail(key, "the role %q is reserved, and cannot be defined", name)
		}
		p.Roles[name] = p.readRole(value)
	})
	if p.err != nil {
		return nil, p.err
	}
	return &p.File, nil
}

func (p *parser) fail(at *yaml.Node, format string, args ...any) {
	if p.err == nil {
		p.err = &FileError{at.Line, fmt.Sprintf(format, args...)}
	}
}

const (
	// maxExpansion limits what all aliases of a file stand for, in bytes. A node counts as
	// nodeBytes besides its text. The limit has room for 5,000 roles that share 20 permissions.
	maxExpansion, nodeBytes = 64 << 20, 100
	// maxDepth is far above the depth of a valid file. It stops an alias that contains itself.
	maxDepth = 32

	binaryTag = "!!binary"
)

// checkForms refuses the forms of YAML that make a text another one than it appears to be, and
// aliases that expand too far. alias is the outermost alias that has led to n, or nil.
func (p *parser) checkForms(n, alias *yaml.Node, depth int) {
	if alias != nil {
		p.expanded += nodeBytes + len(n.Value)
	}

	switch {
	case p.err != nil:
	case p.expanded > maxExpansion || depth > maxDepth:
		p.fail(cmp.Or(alias, n), "the file is nested too deeply, or its aliases expand too far")
	case n.Kind == yaml.AliasNode:
		p.checkForms(n.Alias, cmp.Or(alias, n), depth+1)
	case n.Style&yaml.TaggedStyle != 0 && n.Tag != binaryTag && n.Tag != "!!str":
		p.fail(n, "YAML reads a word that begins with ! as a tag; put the text in quotes")
	case n.Style&(yaml.LiteralStyle|yaml.FoldedStyle) != 0 && n.Tag != binaryTag:
		p.fail(n, "YAML reads | and > as the beginning of a block of lines; put the text in quotes")
	case n.Tag == "!!merge":
		p.fail(n, "merge keys (<<) are not supported; write the entries out")
	default:
		for _, child := range n.Content {
			p.checkForms(child, alias, depth+1)
		}
	}
}

func isNull(n *yaml.Node) bool {
	return n == nil || n.Kind == yaml.ScalarNode && n.ShortTag() == "!!null"
}

// readContent returns the children of a mapping or a sequence, which may also be left out or empty.
// what names the kind for an error.
func (p *parser) readContent(n *yaml.Node, kind yaml.Kind, what string) []*yaml.Node {
	if n != nil && n.Kind == yaml.AliasNode {
		n = n.Alias
	}
	if isNull(n) {
		return nil
	}
	if n.Kind != kind {
		p.fail(n, "expected %s", what)
		return nil
	}
	return n.Content
}

// readText returns a scalar as it is written, also if it looks like a number.
func (p *parser) readText(n *yaml.Node) string {
	var text *string // stays nil for a missing value, which must not become the prefix of all keys
	if err := n.Decode(&text); err != nil || text == nil {
		p.fail(n, "expected a text")
		return ""
	}
	return *text
}

// readName is readText for a text that must not be empty.
func (p *parser) readName(n *yaml.Node) string {
	text := p.readText(n)
	if text == "" || auth.ValidateName(text) != nil {
		p.fail(n, "expected a text of 1 to %d bytes", auth.MaxNameBytes)
	}
	return text
}

// eachEntry visits the entries of a mapping in order, and refuses duplicates.
func (p *parser) eachEntry(n *yaml.Node, visit func(name string, key, value *yaml.Node)) {
	lines := map[string]int{}
	for pair := range slices.Chunk(p.readContent(n, yaml.MappingNode, "entries of the form name: value"), 2) {
		name := p.readName(pair[0])
		if first, found := lines[name]; found {
			p.fail(pair[0], "%q is already in line %d", name, first)
		}
		lines[name] = pair[0].Line
		visit(name, pair[0], pair[1])
	}
}

// readFields returns the values of a mapping that may have only the known names.
func (p *parser) readFields(n *yaml.Node, known ...string) map[string]*yaml.Node {
	values := map[string]*yaml.Node{}
	p.eachEntry(n, func(name string, key, value *yaml.Node) {
		if !slices.Contains(known, name) {
			p.fail(key, "unknown field %q; the fields here are %s", name, strings.Join(known, ", "))
		}
		values[name] = value
	})
	return values
}

func (p *parser) readRevocation(name string, _, value *yaml.Node) {
	var keys []string
	if cmp.Or(value.Alias, value).Kind == yaml.MappingNode {
		fields := p.readFields(value, "until", "cluster-keys")
		for _, item := range p.readContent(fields["cluster-keys"], yaml.SequenceNode, "a list, such as [ABCD2345]") {
			keys = append(keys, p.readName(item))
		}
		value = cmp.Or(fields["until"], value)
	}

	at, err := time.Parse(time.RFC3339Nano, p.readText(value))
	r := auth.Revocation{Name: name, Time: at}
	if _, isValid := auth.ParseRevocation(r.Role()); err != nil || !isValid {
		p.fail(value, "expected the time of the revocation, such as 2027-01-05T19:33:37Z")
	}
	p.addRevocation(r)
	p.listed = append(p.listed, listedRevocation{r, keys})
}

func (p *parser) readUser(n *yaml.Node) (u User) {
	fields := p.readFields(n, "roles", "password-file", "password-env")
	for _, item := range p.readContent(fields["roles"], yaml.SequenceNode, "a list of roles, such as [a, b]") {
		role := p.readName(item)
		if slices.Contains(u.Roles, role) {
			p.fail(item, "the user has the role %q twice", role)
		}
		u.Roles = append(u.Roles, role)
		p.mentions = append(p.mentions, mention{role: role, line: item.Line})
	}
	slices.Sort(u.Roles)

	switch file, variable := fields["password-file"], fields["password-env"]; {
	case file != nil && variable != nil:
		p.fail(variable, "give either password-file or password-env")
	case file != nil:
		u.Password = Source{File: p.readName(file), Line: file.Line}
	case variable != nil:
		u.Password = Source{Variable: p.readName(variable), Line: variable.Line}
	}
	return u
}

func (p *parser) readRole(n *yaml.Node) Role {
	role := Role{}
	for _, item := range p.readContent(n, yaml.SequenceNode, "a list, such as [{access: read, prefix: /app/}]") {
		fields := p.readFields(item, "access", "prefix", "key", "from", "to", "keys")
		r := p.readRange(item, fields)
		if _, found := role[r]; found {
			p.fail(item, "the role already has a permission for these keys")
		}

		for _, access := range []Access{Read, Write, ReadWrite} {
			if given := fields["access"]; given != nil && p.readText(given) == access.String() {
				role[r] = access
			}
		}
		if role[r] == 0 {
			p.fail(item, "access must be read, write or readwrite")
		}
	}
	return role
}

func (p *parser) readRange(item *yaml.Node, fields map[string]*yaml.Node) (r Range) {
	switch strings.TrimPrefix(strings.Join(sortedNames(fields), " "), "access ") {
	case "keys":
		if p.readText(fields["keys"]) != "all" {
			p.fail(item, "the only value of keys is all")
		}
		r = prefixRange("")
	case "prefix":
		r = prefixRange(p.readKey(fields["prefix"]))
	case "key":
		r = Range{Key: p.readKey(fields["key"])}
	case "from":
		r = Range{p.readKey(fields["from"]), openEnd}
	case "from to":
		r = Range{p.readKey(fields["from"]), p.readKey(fields["to"])}
		if r.End <= r.Key {
			p.fail(item, "the range is empty, because its end is not after its beginning")
		}
	default:
		p.fail(item, "a permission needs exactly one of prefix, key, from and keys; only from can have a field to")
	}
	return r
}

// readKey is readText for a key or a prefix. An empty one usually comes from a template whose
// variable is not set.
func (p *parser) readKey(n *yaml.Node) string {
	key := p.readText(n)
	switch {
	case key == "":
		p.fail(n, "a key cannot be empty, and neither can a prefix; for all keys, write keys: all")
	case strings.Contains(key, "*") && n.ShortTag() != binaryTag:
		p.fail(n, "* is no wildcard; give the beginning of the keys as prefix, or write keys: all. "+
			"If the keys do contain this character, write %s %s", binaryTag, binaryNode(key).Value)
	}
	return key
}

// ReadPassword returns the password of a source. A relative file is in dir. Line breaks at the
// end of a file are not a part of the password. The error is a *FileError.
func (s Source) ReadPassword(dir string, getenv func(string) string) (string, error) {
	if strings.HasPrefix(s.Variable, "$") {
		return "", &FileError{s.Line, "password-env takes the name of a variable, without $"}
	}
	password := getenv(s.Variable)
	if path := s.File; path != "" {
		if !filepath.IsAbs(path) {
			path = filepath.Join(dir, path)
		}
		content, err := input.ReadText(path)
		if err != nil {
			return "", &FileError{s.Line, err.Error()}
		}
		password = strings.TrimRight(content, "\r\n")
	}

	if auth.IsEmptyPassword(password) {
		return "", &FileError{s.Line, fmt.Sprintf("%s has no password", s)}
	}
	if auth.ValidatePasswordLength(password) != nil || !utf8.ValidString(password) {
		return "", &FileError{s.Line, fmt.Sprintf("the password in %s must be UTF-8 of at most 72 bytes", s)}
	}
	if strings.ContainsFunc(password, unicode.IsControl) {
		return "", &FileError{s.Line, fmt.Sprintf("the password in %s has a line break or another control character", s)}
	}
	return password, nil
}

// String names the file or the variable.
func (s Source) String() string {
	if s.File != "" {
		return s.File
	}
	return "$" + s.Variable
}

// Encode returns the file of a set, sorted and without the sources of passwords.
func (s Set) Encode() ([]byte, error) {
	users, roles := &yaml.Node{Kind: yaml.MappingNode}, &yaml.Node{Kind: yaml.MappingNode}
	for _, name := range sortedNames(s.Users) {
		held := &yaml.Node{Kind: yaml.SequenceNode, Style: yaml.FlowStyle, Content: textNodes(s.Users[name].Roles...)}
		user := &yaml.Node{Kind: yaml.MappingNode, Content: append(textNodes("roles"), held)}
		users.Content = append(users.Content, textNodes(name)[0], user)
	}
	for _, name := range sortedNames(s.Roles) {
		role, list := s.Roles[name], &yaml.Node{Kind: yaml.SequenceNode}
		for _, r := range role.ranges() {
			fields := textNodes(append([]string{"access", role[r].String()}, r.fields()...)...)
			for i, field := range fields {
				if strings.Contains(field.Value, "*") {
					fields[i] = binaryNode(field.Value) // see readKey
				}
			}
			item := &yaml.Node{Kind: yaml.MappingNode, Style: yaml.FlowStyle, Content: fields}
			list.Content = append(list.Content, item)
		}
		roles.Content = append(roles.Content, textNodes(name)[0], list)
	}

	top := &yaml.Node{Kind: yaml.MappingNode}
	add := func(name string, value *yaml.Node) { top.Content = append(top.Content, textNodes(name)[0], value) }
	if s.Authentication != Unsaid {
		add("authentication", &yaml.Node{Kind: yaml.ScalarNode, Value: string(s.Authentication)})
	}
	add("users", users)
	add("roles", roles)
	if len(s.Revocations) > 0 {
		revocations := &yaml.Node{Kind: yaml.MappingNode}
		for _, name := range sortedNames(s.Revocations) {
			value := textNodes(s.Revocations[name].Format(time.RFC3339Nano))[0]
			if len(s.ClusterKeys) > 0 {
				keys := &yaml.Node{Kind: yaml.SequenceNode, Content: textNodes(s.ClusterKeys...)}
				fields := []*yaml.Node{textNodes("until")[0], value, textNodes("cluster-keys")[0], keys}
				value = &yaml.Node{Kind: yaml.MappingNode, Style: yaml.FlowStyle, Content: fields}
			}
			revocations.Content = append(revocations.Content, textNodes(name)[0], value)
		}
		add("revocations", revocations)
	}

	var out bytes.Buffer
	encoder := yaml.NewEncoder(&out)
	encoder.SetIndent(2)
	err := encoder.Encode(top)
	err = errors.Join(err, encoder.Close())
	return out.Bytes(), err
}

func binaryNode(text string) *yaml.Node {
	return &yaml.Node{Kind: yaml.ScalarNode, Tag: binaryTag, Value: base64.StdEncoding.EncodeToString([]byte(text))}
}

// textNodes returns scalars that are read back as the same bytes.
func textNodes(texts ...string) (nodes []*yaml.Node) {
	for _, text := range texts {
		n := &yaml.Node{}
		n.SetString(text) // with base64 if the text is not UTF-8
		if n.Style != 0 || text == "<<" {
			n.Style = yaml.DoubleQuotedStyle // no block of lines, and no merge key
		}
		nodes = append(nodes, n)
	}
	return nodes
}
