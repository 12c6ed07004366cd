package transfer

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
)

// keyLines has the line of each key of a file. It is the only memory that grows with the file, so
// it has only hashes of the keys.
type keyLines map[[16]byte]int

func hashKey(key []byte) [16]byte {
	sum := sha256.Sum256(key)
	return [16]byte(sum[:])
}

// fileReader reads the keys of a file.
type fileReader struct {
	*scanner
	fn    func(entry) error
	lines keyLines
	// loose has the records of etcd outside a response, as "jq .kvs" prints them.
	loose response
	// last is the last response of etcd so far.
	last response
	origin
}

// origin is what a file tells about the cluster from which it comes.
type origin struct {
	prefixes     []string // the prefix of each complete export that names one
	partPrefixes []string // the same for exports that lack keys
	isIncomplete bool     // an export says that it lacks keys
	revision     int64    // the highest one in the file, 0 if it has none
}

// addRevision notes a revision of the file. It ignores a text that is no number.
func (o *origin) addRevision(text string) {
	revision, _ := strconv.ParseInt(text, 10, 64)
	o.revision = max(o.revision, revision)
}

// readFile calls fn for each key of a file, in the file's order, after it has added the key to
// lines. A file is a sequence of exports, responses of etcd, lists of keys, and single keys. So it
// may be the output of cat or jq.
func readFile(file io.Reader, lines keyLines, fn func(entry) error) (origin, error) {
	s, err := newScanner(file)
	if err != nil {
		return origin{}, err
	}
	r := fileReader{scanner: s, fn: fn, lines: lines}
	err = r.readAll()
	return r.origin, err
}

// ChoosePrefix returns the prefix of the keys of a file that an import into a folder most likely
// means. That is the folder, unless the file is the export of one prefix and has no key there.
func ChoosePrefix(file io.Reader, folder string) string {
	errInFolder := errors.New("the file has a key in the folder")
	from, err := readFile(file, keyLines{}, func(e entry) error {
		if bytes.HasPrefix(e.Key, []byte(folder)) {
			return errInFolder
		}
		return nil
	})
	exported := slices.Concat(from.prefixes, from.partPrefixes)
	if err != nil || len(exported) != 1 { // the import reports a mistake in the file
		return folder
	}
	return exported[0]
}

func (r *fileReader) readAll() error {
	for isEmpty := true; ; isEmpty = false {
		c, err := r.skipSpace()
		switch {
		case errors.Is(err, io.EOF) && isEmpty:
			return r.fail("the file is empty")
		case errors.Is(err, io.EOF):
			if err := r.loose.checkValues(); err != nil {
				return err
			}
			return r.last.checkNextPage(response{})
		case err != nil:
			return err
		case c == '[':
			err = r.readList(&r.loose)
		default:
			err = r.readTopObject()
		}
		if err != nil {
			return err
		}
	}
}

// readList reads a list of records, and counts those of etcd in res.
func (r *fileReader) readList(res *response) error {
	return r.readItems("[", "]", func() error {
		line, record := r.line, fields{}
		if err := r.readFields(func(name string) error { return r.readField(record, name) }); err != nil {
			return err
		}
		return r.addRecord(line, record, res, false)
	})
}

// readTopObject reads a JSON object that is not inside a list: an export as Export.Write writes it,
// a response of etcd, or a single record.
func (r *fileReader) readTopObject() error {
	line, record := r.line, fields{}
	isExport, res, earlier := false, response{line: line}, len(r.prefixes)
	isIncomplete := false
	err := r.readFields(func(name string) (err error) {
		switch name {
		case "dolmen_export":
			return r.readVersion()
		case "revision":
			revision, err := r.readNumber()
			r.addRevision(revision)
			return err
		case "prefix":
			prefix, err := r.readString("the prefix as a text in quotes")
			r.prefixes = append(r.prefixes, prefix)
			return err
		case "incomplete":
			isIncomplete = true
			_, err = r.readString("a text in quotes")
			return err
		case "keys":
			isExport = true
			return r.readList(&r.loose)
		case "header", "kvs", "more", "count":
			return r.readResponseField(&res, name)
		}
		return r.readField(record, name)
	})
	if err != nil {
		return err
	}

	if isIncomplete {
		r.partPrefixes = append(r.partPrefixes, r.prefixes[earlier:]...)
		r.prefixes, r.isIncomplete = r.prefixes[:earlier], true
	}
	if res.isWhole {
		if err := r.endResponse(res); err != nil {
			return err
		}
	}

	// If an export has fields of a key beside its list, they are read as one more key.
	if (isExport || res.isWhole) && len(record) == 0 {
		return nil
	}
	return r.addRecord(line, record, &r.loose, true)
}

// readField reads the value of a field into record.
func (r *fileReader) readField(record fields, name string) (err error) {
	switch {
	case record.has(name):
		return r.fail("the field %q is there twice", name)
	case !isRecordField(name):
		return r.fail("the field %.40q is unknown; %s", name, knownFormats)
	}

	switch name {
	case "lease", "create_revision", "mod_revision", "version", "flags":
		record[name], err = r.readNumberOrString()
	default:
		var text string
		text, err = r.readString("the " + name + " as a text in quotes")
		record[name] = field{text: text}
	}
	return err
}

// addRecord passes the key of a record to r.fn. A record of etcd is counted in res.
func (r *fileReader) addRecord(line int, record fields, res *response, isBare bool) error {
	d := record.detectDialect()
	if res.isWhole {
		d = ofEtcd
	}
	if d == ofEtcd {
		res.addRecord(line, record)
		r.addRevision(record["mod_revision"].text)
	}

	e, reason := record.parse(d)
	if reason != "" {
		return &FileError{line, reason}
	}

	hash := hashKey(e.Key)
	if first, isRepeated := r.lines[hash]; isRepeated {
		return &FileError{line, fmt.Sprintf("the key %.200q is also in line %d; remove one of them", e.Key, first)}
	}
	r.lines[hash] = line
	e.isBare = isBare
	return r.fn(e)
}

// readVersion reads the version of the format, and refuses other versions.
func (r *fileReader) readVersion() error {
	version, err := r.readNumber()
	if err == nil && version != strconv.Itoa(formatVersion) {
		return r.fail("the file has format %s, and this program reads format %d; use a newer dolmen", version,
			formatVersion)
	}
	return err
}
