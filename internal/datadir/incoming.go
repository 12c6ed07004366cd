package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
)

// A member fetches the files of another member's engine into member/incoming. The directory
// survives a restart, so that a transfer can resume. When it is complete, a rename makes it a
// staged engine.

// These files in the directory are not the engine's.
const (
	// originFile has the engine.HeldFiles.Origin of the tables. It is durable before any of them.
	originFile = "ORIGIN"

	// incomingIndexFile is the key index that this member has built from the tables.
	incomingIndexFile = "KEYINDEX"
)

// IsIncomingRecord reports whether a name in the directory is one of those.
func IsIncomingRecord(name string) bool { return name == originFile || name == incomingIndexFile }

// IncomingPath returns the path of a file in the directory for fetched files.
func (d *Directory) IncomingPath(name string) string {
	return filepath.Join(d.memberPath(incomingDir), name)
}

// IncomingIndexFile returns the path for the key index of the fetched files.
func (d *Directory) IncomingIndexFile() string { return d.IncomingPath(incomingIndexFile) }

// IncomingOrigin returns the origin of the fetched tables, "" if there are none.
func (d *Directory) IncomingOrigin() string {
	origin, _ := files.ReadJSON[string](d.Files, d.IncomingPath(originFile)) // after an error, no table is kept
	return origin
}

// PrepareIncoming makes the directory ready for the files of an origin. It keeps the tables of an
// earlier transfer from that origin for which isWanted returns true, and returns their names.
func (d *Directory) PrepareIncoming(origin string, isWanted func(name string) bool) (kept []string, err error) {
	dir := d.memberPath(incomingDir)
	if d.IncomingOrigin() != origin {
		if err := d.RemoveIncoming(); err != nil {
			return nil, err
		}
		if err := files.MkdirAllDurably(d.Files, dir); err != nil {
			return nil, err
		}
		return nil, files.WriteJSON(d.Files, d.IncomingPath(originFile), origin)
	}

	entries, err := d.Files.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		switch name := e.Name(); {
		case IsIncomingRecord(name):
		case isWanted(name):
			kept = append(kept, name)
		default:
			if err := d.Files.Remove(d.IncomingPath(name)); err != nil {
				return nil, err
			}
		}
	}
	return kept, nil
}

// HasIncoming reports whether there is a directory for fetched files.
func (d *Directory) HasIncoming() bool { return d.has(incomingDir) }

// RemoveIncoming removes the fetched files, if there are any.
func (d *Directory) RemoveIncoming() error { return d.Files.RemoveAll(d.memberPath(incomingDir)) }

// OpenIncoming opens the complete fetched files for reading, and changes none of them.
func (d *Directory) OpenIncoming() (engine.Engine, error) { return d.openReadOnly(incomingDir) }

// openReadOnly opens the engine in the subdirectory name of the member's directory for reading.
func (d *Directory) openReadOnly(name string) (engine.Engine, error) {
	engines, able := d.Engines.(readOnlyOpener)
	if !able {
		return nil, fmt.Errorf("open %s for reading: %w", d.memberPath(name), errors.ErrUnsupported)
	}
	return engines.OpenReadOnly(d.Engine, d.memberPath(name))
}

// StageIncoming turns the complete fetched files into the staged engine of an index, and opens it.
func (d *Directory) StageIncoming(index uint64, fatal func(error)) (engine.Engine, error) {
	if err := d.renameIncoming(index); err != nil {
		return nil, err
	}
	eng, err := d.openEngineIn(stagedName(index), fatal)
	if err != nil {
		return nil, errors.Join(err, d.RemoveStaged(index))
	}
	return eng, nil
}

// renameIncoming durably gives the fetched files the name of a staged engine. It replaces a staged
// engine of that index.
func (d *Directory) renameIncoming(index uint64) error {
	staged := d.memberPath(stagedName(index))
	if err := errors.Join(d.RemoveStaged(index), d.Files.RemoveAll(staged+indexSuffix)); err != nil {
		return err
	}

	// A start does without the key index, so a crash may lose it.
	if err := d.Files.Rename(d.IncomingIndexFile(), staged+indexSuffix); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := d.Files.SyncDir(d.memberPath(incomingDir)); err != nil {
		return err
	}
	if err := files.RenameDurably(d.Files, d.memberPath(incomingDir), staged); err != nil {
		return err
	}
	return d.Files.RemoveAll(filepath.Join(staged, originFile))
}
