package files

import (
	"errors"
	"io/fs"
)

// Gated returns a file system on which each write first calls await. An error of await is the
// error of the write.
func Gated(fsys System, await func() error) System { return &gatedSystem{fsys, await} }

type gatedSystem struct {
	System
	await func() error
}

// OpenFile implements System.
func (s *gatedSystem) OpenFile(name string, flag int, perm fs.FileMode) (File, error) {
	return s.gate(s.System.OpenFile(name, flag, perm))
}

// Lock implements System.
func (s *gatedSystem) Lock(name string, flag int, perm fs.FileMode) (File, error) {
	return s.gate(s.System.Lock(name, flag, perm))
}

func (s *gatedSystem) gate(f File, err error) (File, error) {
	if err != nil {
		return nil, err
	}
	return &gatedFile{f, s.await}, nil
}

// CreateUnnamed implements unnamer. The file is gated too, because it can stay open after Link.
func (s *gatedSystem) CreateUnnamed(temporary string) (File, error) {
	if u, able := s.System.(unnamer); able {
		return s.gate(u.CreateUnnamed(temporary))
	}
	return nil, errors.ErrUnsupported
}

// Link implements unnamer. CreateUnnamed has made f.
func (s *gatedSystem) Link(f File, name string) error {
	return s.System.(unnamer).Link(f.(*gatedFile).File, name)
}

type gatedFile struct {
	File
	await func() error
}

// Write implements File.
func (f *gatedFile) Write(p []byte) (int, error) {
	if err := f.await(); err != nil {
		return 0, err
	}
	return f.File.Write(p)
}

// WriteAt implements File.
func (f *gatedFile) WriteAt(p []byte, offset int64) (int, error) {
	if err := f.await(); err != nil {
		return 0, err
	}
	return f.File.WriteAt(p, offset)
}
