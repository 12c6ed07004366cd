package transfer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// Import writes the keys of a file to a cluster: Steps finds the keys that have to change, and
// Write changes them. The caller must close it.
type Import struct {
	Client *revert.Client
	// Prefix limits the import to the keys of the file that begin with it.
	Prefix string
	// NewPrefix, if not nil, replaces Prefix in each key.
	NewPrefix *string
	// Revision is that of the preview. A key that has changed since is left alone. If it is 0,
	// Steps sets it to the current revision.
	Revision int64
	// Overwrite also writes keys that exist with another value.
	Overwrite bool
	// Prune also deletes the keys without a lease that the file lacks, within NewPrefix or else
	// Prefix.
	Prune bool
	// Leased and WithoutLease are as in revert.Undo. The file takes the place of its target.
	Leased, WithoutLease bool
	// Refuse, if not nil, returns a reason to skip a key, or "".
	Refuse func(revert.Change) string
	// Dir is the directory for a temporary file, as in revert.Undo.
	Dir string

	plan    revert.Plan
	preview Preview
	lines   keyLines
	objects int // the Kubernetes objects to write
}

// DeniedError says that the user lacks a permission for a key of the file.
type DeniedError struct {
	Line    int    // 0 for a key that Import.Prune would delete
	Key     []byte // in the cluster, so with Import.NewPrefix
	IsWrite bool   // the user may read the key
	err     error
}

// Error implements error.
func (e *DeniedError) Error() string {
	if e.Line == 0 {
		return fmt.Sprintf("you may not delete the key %.200q, which the file lacks (%v)", e.Key, e.err)
	}
	verb := "read"
	if e.IsWrite {
		verb = "write"
	}
	return fmt.Sprintf("line %d: you may not %s the key %.200q (%v)", e.Line, verb, e.Key, e.err)
}

func (e *DeniedError) Unwrap() error { return e.err }

// Exists is the reason to skip a key without Overwrite.
const Exists = "it exists with another value"

// Preview counts the keys of a file.
type Preview struct {
	Created, Changed, Skipped int
	Deleted, Spared           int // keys that the file lacks, with Import.Prune; the spared ones have a lease
	Same                      int // keys that already have their value, and no lease to remove
	Outside                   int // keys that do not begin with Import.Prefix
	Flagged                   int // keys of Consul whose flags are not imported
	// Lowered counts the Kubernetes objects to write if the file comes from a higher revision than
	// the cluster has. Programs that have seen the higher one miss changes until they restart.
	Lowered int
	// Prefix is the longest prefix of all keys that are created, changed or deleted.
	Prefix string
}

// batchKeys and batchBytes bound the keys of a file that are compared with the cluster together.
const batchKeys, batchBytes = 1000, 4 << 20

// Steps plans the import of a file without changing any key. It calls fn for each key of the file
// that differs in the cluster: the key is missing there, has another value, or has a lease although
// it has none in the file. Keys without i.Prefix are only counted. It keeps the values for Write.
// With i.Prune, it then calls fn for each key to delete.
//
// A mistake in the file is a *FileError, and a key that the user may not read a *DeniedError. After
// any error, the Preview is incomplete: it counts only the keys that were handled before the error.
func (i *Import) Steps(ctx context.Context, file io.Reader, fn func(revert.Step) error) (Preview, error) {
	i.plan = revert.Plan{Client: i.Client, Leased: i.Leased, WithoutLease: i.WithoutLease, Dir: i.Dir}
	i.lines, i.objects = keyLines{}, 0

	var batch []*mvccpb.KeyValue
	size, hasKeys := 0, false
	flush := func() error {
		err := i.compare(ctx, batch, fn)
		batch, size = nil, 0
		return i.explainDenial(ctx, err, false)
	}
	from, err := readFile(file, i.lines, func(e entry) error {
		if !bytes.HasPrefix(e.Key, []byte(i.Prefix)) {
			i.preview.Outside++
			return ctx.Err() // such keys cause no request that would notice the end of ctx
		}
		if i.Prune && e.isBare {
			return &FileError{i.lines[hashKey(e.Key)], "the key is in no list, so a file that was cut off would " +
				"delete keys; put all keys between [ and ], as jq -s does"}
		}
		hasKeys = true
		if err := i.move(e.KeyValue); err != nil {
			return err
		}
		if e.hasFlags {
			i.preview.Flagged++
		}

		batch, size = append(batch, e.KeyValue), size+len(e.Key)+len(e.Value)
		if len(batch) < batchKeys && size < batchBytes {
			return nil
		}
		return flush()
	})
	if err == nil {
		err = flush()
	}

	if from.revision > i.Revision {
		i.preview.Lowered = i.objects
	}

	exported := from.prefixes
	covers := func(prefix string) bool { return strings.HasPrefix(i.Prefix, prefix) }
	switch {
	case err != nil || !i.Prune:
	case from.isIncomplete && !slices.ContainsFunc(exported, covers):
		err = ErrIncompleteExport
	case len(exported) > 0 && !slices.ContainsFunc(exported, covers) && hasKeys:
		err = fmt.Errorf("%w, %.200q, so all other keys with --prefix would be deleted", ErrPartialExport, exported[0])
	case !hasKeys:
		err = ErrNothingToKeep
	default:
		err = i.planDeletions(ctx, fn)
	}
	return i.preview, err
}

// ErrPartialExport refuses to prune more than an export has covered.
var ErrPartialExport = errors.New("the file is the export of a narrower prefix")

// ErrIncompleteExport refuses to prune by an export that has left keys out.
var ErrIncompleteExport = errors.New("the export has only single keys, or has left out secret values, so --prune " +
	"would delete the others; leave out --prune, or export the whole prefix with its secrets")

// ErrNothingToKeep refuses to prune a prefix of which the file has no key. It is probably the wrong
// file, or the export of a misspelled prefix.
var ErrNothingToKeep = errors.New("the file has no key with the prefix, so all keys with it would be deleted")

// Target returns the prefix of the imported keys in the cluster.
func (i *Import) Target() string {
	if i.NewPrefix != nil {
		return *i.NewPrefix
	}
	return i.Prefix
}

// findLine returns the line of the file from which a key in i.Target comes, 0 if there is none.
func (i *Import) findLine(key []byte) int {
	return i.lines[hashKey(slices.Concat([]byte(i.Prefix), bytes.TrimPrefix(key, []byte(i.Target()))))]
}

// missingKeys is a revert.Filter for the keys that the file of an import lacks.
type missingKeys struct{ *Import }

func (m missingKeys) Matches(key []byte) bool { return m.findLine(key) == 0 }

// planDeletions adds a step for each key that the file lacks. These steps follow the writes, so an
// interrupted import has not removed a renamed key before it has created the new one.
func (i *Import) planDeletions(ctx context.Context, fn func(revert.Step) error) error {
	keys := revert.WithPrefix(i.Target())
	keys.Filter = missingKeys{i}
	return i.Client.ReadAll(ctx, keys, i.Revision, func(kv *mvccpb.KeyValue) error {
		if kv.Lease != 0 {
			i.preview.Spared++
			return nil
		}
		return i.addStep(ctx, i.newStep(revert.Change{Before: kv}), fn)
	})
}

// newStep returns the step of a change, which is skipped if i.Refuse says so.
func (i *Import) newStep(c revert.Change) revert.Step {
	step := revert.Step{Change: c}
	if i.Refuse != nil {
		step.Skipped = i.Refuse(c)
	}
	return step
}

// addStep adds a step to the plan, counts it, and calls fn with it.
func (i *Import) addStep(ctx context.Context, step revert.Step, fn func(revert.Step) error) error {
	return i.plan.Add(ctx, step, func(s revert.Step) error {
		i.preview.count(s)
		if s.Skipped == "" && kubernetes.IsObject(s.After.GetValue()) {
			i.objects++
		}
		return fn(s)
	})
}

// move gives a key of the file the name that it gets in the cluster.
func (i *Import) move(kv *mvccpb.KeyValue) error {
	if i.NewPrefix == nil {
		return nil
	}
	moved := slices.Concat([]byte(*i.NewPrefix), kv.Key[len(i.Prefix):])
	if len(moved) == 0 {
		return &FileError{i.lines[hashKey(kv.Key)], fmt.Sprintf(
			"the key %.200q would be empty without its prefix; remove it, or give a new prefix", kv.Key)}
	}
	kv.Key = moved
	return nil
}

// explainDenial converts the error of a denied request to a DeniedError. It returns other errors
// unchanged.
func (i *Import) explainDenial(ctx context.Context, err error, isWrite bool) error {
	key := i.Client.FindDeniedKey(ctx, err)
	if key == nil {
		return err
	}
	return &DeniedError{Line: i.findLine(key), Key: key, IsWrite: isWrite, err: err}
}

// compare compares some keys of the file with the cluster at i.Revision. For each key that differs,
// it adds a step to i.plan and calls fn with it. A step that must not be written has the reason in
// Skipped. i.preview counts the keys, including those that do not differ.
func (i *Import) compare(ctx context.Context, batch []*mvccpb.KeyValue, fn func(revert.Step) error) error {
	if len(batch) == 0 {
		return nil
	}
	if i.Revision == 0 {
		// Find the current revision by reading a key of the file, because the user may have
		// permission only for those keys.
		header, err := i.Client.ReadHeader(ctx, revert.Keys{Start: string(batch[0].Key)}, 0)
		if err != nil {
			return err
		}
		i.Revision = header.Revision
	}

	return i.Client.CompareEach(ctx, i.Revision, batch, func(c revert.Change) error {
		// c.Before is the key in the cluster, nil if it is missing. c.After is the key in the file.
		hasSameValue := c.Before != nil && bytes.Equal(c.Before.Value, c.After.Value)
		// An equal value still needs a step if the key is permanent in the file, but has a lease in
		// the cluster.
		wouldExpire := c.Before.GetLease() != 0 && c.After.Lease == 0
		if hasSameValue && !wouldExpire {
			i.preview.Same++
			return nil
		}
		step := i.newStep(c)
		hasOtherValue := c.Before != nil && !hasSameValue
		if step.Skipped == "" && hasOtherValue && !i.Overwrite {
			step.Skipped = Exists
		}
		return i.addStep(ctx, step, fn)
	})
}

// Steps returns the number of keys that the import writes or deletes.
func (p *Preview) Steps() int { return p.Created + p.Changed + p.Deleted }

// count counts the key of a step by its kind. Unless the key is skipped, count also
// updates p.Prefix, the common prefix of the keys that will be written.
func (p *Preview) count(s revert.Step) {
	switch {
	case s.Skipped != "":
		p.Skipped++
		return
	case s.Before == nil:
		p.Created++
	case s.After == nil:
		p.Deleted++
	default:
		p.Changed++
	}

	// The prefix begins as the first key, and shrinks to the part that each further key shares.
	key := s.Key()
	if isFirstKey := p.Steps() == 1; isFirstKey {
		p.Prefix = string(key)
	}
	common := 0
	for common < min(len(key), len(p.Prefix)) && key[common] == p.Prefix[common] {
		common++
	}
	p.Prefix = p.Prefix[:common]
}

// Write writes the keys that Steps has not skipped, as revert.Plan.Write does. The caller must not
// call it after an error of Steps. After an error of Write, another Import writes the rest. A
// key that the user may not write is a *DeniedError.
func (i *Import) Write(ctx context.Context, onSkip func(revert.Step)) (revert.Result, error) {
	result, err := i.plan.Write(ctx, onSkip)
	return result, i.explainDenial(ctx, err, true)
}

// Close discards the values that Steps has kept.
func (i *Import) Close() error { return i.plan.Close() }
