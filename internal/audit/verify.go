package audit

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"
)

// ErrNoChain says that the files have no line that can be verified.
var ErrNoChain = errors.New("the files have no line with a sequence number")

// Expected is what the caller of Verify knows about a log from elsewhere.
type Expected struct {
	// Heads are lines that the files must have.
	Heads []Head
	// From is the sequence number from which the files must have all lines. If it is 0, they must
	// begin where a file or the output of a process has begun.
	From int64
}

// Report is the result of Verify.
type Report struct {
	// Sound says that there are no findings.
	Sound  bool           `json:"sound"`
	Chains []ChainSummary `json:"chains"`
	// Findings show that lines are missing or were changed. Notes are no faults, but limit the
	// proof. Each list has at most maxFindings entries, and Unlisted counts the others.
	Findings []Finding `json:"findings"`
	Notes    []Finding `json:"notes"`
	Unlisted int       `json:"unlisted,omitempty"`
}

// ChainSummary describes the lines of one chain in the files.
type ChainSummary struct {
	Chain string `json:"chain"`
	// Members has more than one ID if a member has continued the log of one that it has replaced.
	Members   []string `json:"members"`
	First     int64    `json:"first"`
	Last      int64    `json:"last"`
	FirstTime string   `json:"first_time"`
	LastTime  string   `json:"last_time"`
	// Seconds is the length of the period from FirstTime to LastTime.
	Seconds int64 `json:"seconds"`
	// Counted is the number of requests that were beyond a Quota, and have only a summary.
	Counted int64 `json:"counted"`
	// Head identifies the last line.
	Head string `json:"head"`
	// Confirmed is the newest line that equals one of Expected.Heads, 0 if there is none.
	Confirmed int64 `json:"confirmed"`
}

// Finding is something that Verify has noticed.
type Finding struct {
	Kind string `json:"kind"`
	// File and Line are the place in the text, if there is one.
	File string `json:"file,omitempty"`
	Line int64  `json:"line,omitempty"`
	Text string `json:"text"`
}

const (
	maxFindings = 100
	// rememberedLines is the number of lines for which Verify recognizes a repetition. It covers a
	// file of the default size that is given twice, for example compressed and not.
	rememberedLines = 1 << 19
)

// Verify checks the hash chains in the files of an audit log, and reports lines that are missing or
// were changed. The files may be given in any order, and each is read once. The error is
// ErrNoChain, or says that a file cannot be read.
func Verify(sources []Source, expected Expected) (*Report, error) {
	v := &verifier{Expected: expected, chains: map[string]*chainState{}, seenHeads: map[Head]bool{}}
	v.report = Report{Chains: []ChainSummary{}, Findings: []Finding{}, Notes: []Finding{}}

	// Advance each file to its first line of a chain, by which chooseNext orders the files. A file
	// without such a line is finished at once.
	var unread []*fileState
	for _, s := range sources {
		r, err := openSource(s)
		if err != nil {
			return nil, err
		}
		f := &fileState{sourceReader: r}
		if f.skipToChain() != nil {
			unread = append(unread, f)
		} else if err := v.finishFile(f); err != nil {
			return nil, err
		}
	}
	// It is an error if no file has a chain. But if heads are expected, checkHeads reports their
	// chains as missing instead.
	if len(unread) == 0 && len(expected.Heads) == 0 {
		return nil, ErrNoChain
	}

	for len(unread) > 0 {
		i := v.chooseNext(unread)
		if err := v.readFile(unread[i]); err != nil {
			return nil, err
		}
		unread = slices.Delete(unread, i, i+1)
	}
	v.checkHeads()
	v.finish()
	return &v.report, nil
}

// verifier is the state of Verify.
type verifier struct {
	Expected
	report Report
	chains map[string]*chainState
	order  []*chainState // by their first lines

	// seenHeads has an entry for each expected head whose chain and sequence number occur in the
	// files. The entry is true if such a line also has the head's hash.
	seenHeads map[Head]bool
}

// chainState is what a verifier has read of a chain.
type chainState struct {
	ChainSummary
	lastPlace place
	hashes    map[int64]hash // of the last rememberedLines lines
	stopped   bool           // the last line ends a run
}

// fileState is what a verifier has read of a file.
type fileState struct {
	*sourceReader
	counts   [chained + 1]int64 // by lineKind
	repeated int64
	// stopped says that the last line of a chain in the file ends a run.
	stopped bool
	// stray is the first line without a chain since that line, or since the beginning of the file.
	// It is zero if there is none, or if stopped is set.
	stray place
}

func (v *verifier) add(list *[]Finding, kind string, at place, format string, args ...any) {
	if len(*list) == maxFindings {
		v.report.Unlisted++
		return
	}
	*list = append(*list, Finding{Kind: kind, File: at.file, Line: at.line, Text: fmt.Sprintf(format, args...)})
}

func (v *verifier) addFinding(kind string, at place, format string, args ...any) {
	v.add(&v.report.Findings, kind, at, format, args...)
}

func (v *verifier) addNote(kind string, at place, format string, args ...any) {
	v.add(&v.report.Notes, kind, at, format, args...)
}

// skipToChain counts the lines before the next line of a chain, and returns that line without
// consuming it. It returns nil at the end of the file.
func (f *fileState) skipToChain() *parsedLine {
	for ; ; f.advance() {
		line := f.peek()
		if line == nil || line.kind == chained {
			return line
		}
		f.counts[line.kind]++
		if line.kind == unchained && !f.stopped && f.stray.line == 0 {
			f.stray = f.place()
		}
	}
}

// chooseNext returns the index of the file to read next. Within a chain, lower numbers come first.
// A file whose first line follows a gap is read as late as possible, because the missing lines may
// be at the end of a file that begins with another chain.
func (v *verifier) chooseNext(unread []*fileState) int {
	// For each chain, find the lowest number with which an unread file begins. Numbers start at 1.
	lowest := map[string]int64{}
	for _, f := range unread {
		if line := f.peek(); lowest[line.Chain] == 0 || line.Sequence < lowest[line.Chain] {
			lowest[line.Chain] = line.Sequence
		}
	}

	// Among the files with the lowest number of their chain, take one that begins or continues the
	// chain. A file that overlaps the lines read so far also continues it, because it leaves no
	// gap. If all have a gap before them, take the one whose first line is the oldest.
	earliest := -1 // the index of the earliest file with a gap so far
	for i, f := range unread {
		line := f.peek()
		if line.Sequence != lowest[line.Chain] {
			continue // another file of this chain comes first
		}

		c := v.chains[line.Chain] // nil if no line of the chain was read yet
		beginsChain := line.Sequence == 1
		continuesChain := c != nil && line.Sequence <= c.Last+1
		if beginsChain || continuesChain {
			return i
		}
		if earliest < 0 || line.time < unread[earliest].peek().time {
			earliest = i
		}
	}
	return earliest
}

// readFile checks the remaining lines of f against their chains, and adds its findings and notes to
// the report. It returns an error only if f cannot be read.
func (v *verifier) readFile(f *fileState) error {
	for line := f.skipToChain(); line != nil; line = f.skipToChain() {
		// f.stray is the first audit line without a chain that skipToChain has passed, if any.
		// Between two runs of the member such lines are harmless, because an older version of
		// Dolmen may have run there and written them. Within a run they were inserted or changed.
		if v.mayFollowStop(f, line) {
			f.stray = place{}
		} else {
			v.reportStray(f)
		}
		f.stopped = line.event == Stopped // after a stop, skipToChain does not set f.stray

		f.counts[chained]++
		if isNew := v.checkLine(line, f.place()); !isNew {
			f.repeated++
		}
		f.advance()
	}
	v.reportStray(f) // for stray lines at the end of the file
	return v.finishFile(f)
}

// mayFollowStop reports whether the member may have been stopped just before line, which is the
// next line of a chain in f.
func (v *verifier) mayFollowStop(f *fileState, line *parsedLine) bool {
	if beginsRun := line.AfterCrash || line.event == Started; beginsRun {
		return true
	}
	// At the beginning of a file, only an earlier file can show that the member was running.
	isFirstInFile := f.counts[chained] == 0
	return isFirstInFile && !v.continuesRun(line)
}

// continuesRun reports whether a line comes after those of a run that has not stopped.
func (v *verifier) continuesRun(line *parsedLine) bool {
	c := v.chains[line.Chain]
	return c != nil && !c.stopped && line.Sequence > c.Last
}

// reportStray adds a finding for the line f.stray, if there is one, and resets that field.
func (v *verifier) reportStray(f *fileState) {
	if f.stray.line != 0 {
		v.addFinding("inserted", f.stray, "this line is not part of the chain; it was inserted or changed")
		f.stray = place{}
	}
}

// finishFile returns the error with which reading f has failed, if any. Otherwise it adds a note to
// the report for each kind of line that was skipped in f.
func (v *verifier) finishFile(f *fileState) error {
	if err := f.scanner.Err(); err != nil {
		return fmt.Errorf("read %s after line %d: %w", f.name, f.number, err)
	}

	for _, other := range []struct {
		kind, text string
		count      int64
	}{
		{"unchained", "lines without a chain, which older versions write and nothing proves", f.counts[unchained]},
		{"cut-off", "lines that a full disk or a crash has cut off", f.counts[cutOff]},
		{"repeated", "lines that occur twice", f.repeated},
		{"other-output", "lines of other output", f.counts[foreign]},
	} {
		if other.count > 0 {
			v.addNote(other.kind, place{file: f.name}, "skipped %s (%d)", other.text, other.count)
		}
	}
	return nil
}

// checkLine checks a line against the earlier lines of its chain. It returns false if the line
// repeats one of them. Otherwise it records the line as the last one of its chain.
func (v *verifier) checkLine(line *parsedLine, at place) (isNew bool) {
	c := v.chains[line.Chain]
	switch {
	case c == nil:
		c = v.beginChain(line, at)
	case c.hashes[line.Sequence] == line.Hash: // the same line was read before
		return false
	default:
		v.checkLink(c, line, at)
	}

	if line.dropped > 0 {
		v.addFinding("dropped", at, "the member has dropped lines here (%d), because it could not write them in time "+
			"and has --audit-policy=drop", line.dropped)
	}
	if line.AfterCrash {
		v.addNote("crash", at, "the member was killed or failed before this line; with --audit-policy=drop, its last "+
			"requests may have no lines")
	}
	v.compareWithHeads(c, line)

	// Forged files can name any number of members, so the list is bounded.
	if !slices.Contains(c.Members, line.member) && len(c.Members) < maxFindings {
		c.Members = append(c.Members, line.member)
	}
	c.Last, c.LastTime, c.lastPlace = line.Sequence, line.time, at
	c.stopped = line.event == Stopped
	c.Counted += line.counted
	c.hashes[line.Sequence] = line.Hash
	delete(c.hashes, line.Sequence-rememberedLines) // only the newest hashes are kept, to bound memory
	return true
}

// beginChain registers a chain of which line is the first one read, and returns its state.
//
// If line is not number 1, the earlier lines of the chain are absent. That is a finding if the
// files begin later than expected, and otherwise only a note. The files are expected to begin at or
// before the sequence number v.From. If v.From is 0, they are expected to begin with a line that
// the member has marked as the first of a file, or of a process's standard output.
func (v *verifier) beginChain(line *parsedLine, at place) *chainState {
	c := &chainState{hashes: map[int64]hash{}}
	c.Chain, c.First, c.FirstTime = line.Chain, line.Sequence, line.time
	v.chains[line.Chain], v.order = c, append(v.order, c)

	switch {
	case line.Sequence == 1: // the chain is complete at its beginning
	case v.From > 0 && line.Sequence > v.From:
		v.addFinding("missing", at, "%s missing before this line", describeRange(v.From, line.Sequence-1))
	case v.From == 0 && !line.First:
		v.addFinding("missing", at, "the beginning is missing, up to sequence %d; if you have left it out on purpose, "+
			"add --from=%d", line.Sequence-1, line.Sequence)
	default:
		v.addNote("earlier-lines", at, "the lines before sequence %d are not in these files", line.Sequence)
	}
	return c
}

// checkLink checks that line continues the chain c: it must have the next sequence number, and name
// the hash of the line with the number before its own. Violations are added to the report.
func (v *verifier) checkLink(c *chainState, line *parsedLine, at place) {
	previousHash, hasPrevious := c.hashes[line.Sequence-1]
	switch {
	case line.Sequence <= c.Last && line.MayRepeat:
		// After a crash, the member has used some numbers again. The hashes of the earlier lines
		// with these numbers are dropped, so that the new lines are not checked against them.
		v.addNote("numbers-repeat", at, "the member has continued from its saved head; later lines prove nothing "+
			"about the earlier lines with the sequences %d to %d", line.Sequence, c.Last)
		maps.DeleteFunc(c.hashes, func(sequence int64, _ hash) bool { return sequence >= line.Sequence })
	case line.Sequence <= c.Last:
		v.addFinding("order", at, "sequence %d comes after %d; lines were reordered, inserted or changed",
			line.Sequence, c.Last)
	case !hasPrevious && line.AfterCrash: // the numbers have a gap, here and in the next case
		v.addFinding("missing", at, "%s missing before this line; a power cut does that with --audit-policy=drop",
			describeRange(c.Last+1, line.Sequence-1))
	case !hasPrevious:
		v.addFinding("missing", at, "%s missing before this line", describeRange(c.Last+1, line.Sequence-1))
	}

	if hasPrevious && previousHash != line.previous {
		// Point the finding at the previous line if its place is known, and otherwise at this line.
		// A chain keeps only the place of the line that was read last.
		changed := at
		if c.Last == line.Sequence-1 {
			changed = c.lastPlace
		}
		v.addFinding("changed", changed, "the line with sequence %d does not have the hash that the next one names; "+
			"one of the two was changed", line.Sequence-1)
	}
}

// compareWithHeads checks a line against the expected heads that name it.
func (v *verifier) compareWithHeads(c *chainState, line *parsedLine) {
	for _, head := range v.Heads {
		if head.Chain != line.Chain || head.Sequence != line.Sequence {
			continue
		}
		if head.Hash == line.Hash {
			c.Confirmed = line.Sequence
		}
		v.seenHeads[head] = v.seenHeads[head] || head.Hash == line.Hash
	}
}

// checkHeads adds a finding for each expected head whose line is missing from the files or has
// another hash. All files must have been read.
func (v *verifier) checkHeads() {
	for _, head := range v.Heads {
		// isSeen says that the files have a line with the head's chain and sequence number.
		hashMatches, isSeen := v.seenHeads[head]
		switch c := v.chains[head.Chain]; {
		case hashMatches: // the head is confirmed
		case isSeen:
			v.addFinding("changed", place{}, "the line with sequence %d of chain %s differs from the head; it was "+
				"changed, or the chain before it was computed anew", head.Sequence, head.Chain)
		case c == nil:
			v.addFinding("missing", place{},
				"the files have no line of chain %s, whose head has sequence %d; they are "+
					"those of another member, or were replaced", head.Chain, head.Sequence)
		case c.Last < head.Sequence:
			v.addFinding("missing-end", c.lastPlace, "the end is cut off, or its file was not given: "+
				"%s missing after this line", describeRange(c.Last+1, head.Sequence))
		default:
			v.addFinding("missing", place{}, "the files lack the head's line, sequence %d of chain %s",
				head.Sequence, head.Chain)
		}
	}
}

// finish completes the report with a summary of each chain, and with the verdict.
func (v *verifier) finish() {
	for _, c := range v.order {
		c.Head = Head{Chain: c.Chain, Sequence: c.Last, Hash: c.hashes[c.Last]}.String()
		c.Seconds = secondsBetween(c.FirstTime, c.LastTime)

		// These texts come from the files, which may be forged.
		c.FirstTime, c.LastTime = escapeControls(c.FirstTime), escapeControls(c.LastTime)
		for i, member := range c.Members {
			c.Members[i] = escapeControls(member)
		}
		v.report.Chains = append(v.report.Chains, c.ChainSummary)
	}
	v.report.Sound = len(v.report.Findings) == 0
}

// secondsBetween returns the seconds between the times of two lines. It returns 0 if a time is
// invalid, or if the clock was set back.
func secondsBetween(first, last string) int64 {
	from, fromErr := time.Parse(lineTime, first)
	to, toErr := time.Parse(lineTime, last)
	if fromErr != nil || toErr != nil {
		return 0
	}
	return int64(max(to.Sub(from), 0) / time.Second)
}

// escapeControls makes a field safe for a terminal, where a forged one could hide the findings.
func escapeControls(field string) string {
	quoted := strconv.Quote(field)
	return quoted[1 : len(quoted)-1]
}

// describeRange returns the subject and the verb of a sentence about some lines.
func describeRange(first, last int64) string {
	if first == last {
		return fmt.Sprintf("sequence %d is", first)
	}
	return fmt.Sprintf("sequences %d to %d are", first, last)
}
