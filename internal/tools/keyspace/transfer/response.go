package transfer

import (
	"fmt"
	"strconv"
)

// response describes the output of one "etcdctl get -w json". Flags of that command leave out keys
// or values, and an import of such output must not look like a success.
type response struct {
	line    int
	isWhole bool // false for records that were taken out of their response

	count int64 // the keys in the range, including those that the response lacks
	more  bool  // a limit has cut the response off

	keys, values int64 // the records, and those of them with the field "value"
}

func (res *response) addRecord(line int, record fields) {
	if res.line == 0 {
		res.line = line
	}
	res.keys++
	if record.has("value") {
		res.values++
	}
}

// checkValues refuses the output of --keys-only, which would erase values. It looks exactly like
// keys whose values are all empty.
func (res *response) checkValues() error {
	if res.keys == 0 || res.values > 0 {
		return nil
	}
	return &FileError{res.line, `no key has a value; run etcdctl get again without --keys-only. ` +
		`If all values really are empty, add "value":"" to one key`}
}

// checkNextPage refuses a response that was cut off, unless next begins with its missing keys.
func (res *response) checkNextPage(next response) error {
	if !res.more || next.count > 0 && next.count == res.count-res.keys {
		return nil
	}
	return &FileError{res.line, fmt.Sprintf(`etcdctl returned only %d of %d keys; run it again without --limit. `+
		`To import only these keys, remove "more":true`, res.keys, res.count)}
}

// readResponseField reads the value of a field of a response.
func (r *fileReader) readResponseField(res *response, name string) error {
	res.isWhole = true
	switch name {
	case "kvs":
		return r.readList(res)
	case "header":
		return r.readFields(func(name string) error {
			value, err := r.readNumberOrString()
			if name == "revision" {
				r.addRevision(value.text)
			}
			return err
		})
	case "more":
		var err error
		res.more, err = r.readBool()
		return err
	}

	count, err := r.readNumberOrString()
	if err != nil {
		return err
	}
	if res.count, err = strconv.ParseInt(count.text, 10, 64); err != nil {
		return r.fail("the count %.40q is not a whole number", count.text)
	}
	return nil
}

// endResponse checks a response after its last field.
func (r *fileReader) endResponse(res response) error {
	if res.keys == 0 && res.count > 0 {
		return &FileError{res.line, "the file has the number of keys, but no keys; " +
			"run etcdctl get again without --count-only and without filters"}
	}
	if err := res.checkValues(); err != nil {
		return err
	}

	previous := r.last
	r.last = res
	return previous.checkNextPage(res)
}
