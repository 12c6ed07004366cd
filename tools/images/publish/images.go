package main

import (
	"archive/tar"
	"bytes"
	"debug/buildinfo"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"strings"

	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/empty"
	"github.com/google/go-containerregistry/pkg/v1/layout"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
)

// architectures are those that each image must have, in the order of its index.
var architectures = []string{"amd64", "arm64"}

// readImages returns an index with all architectures for each name of an image.
func (r *release) readImages() (map[string]v1.ImageIndex, error) {
	layouts, err := os.ReadDir(r.images)
	if err != nil {
		return nil, err
	}
	byName := map[string]map[string]v1.Image{}
	for _, dir := range layouts {
		name, arch, image, err := readLayout(filepath.Join(r.images, dir.Name()))
		if err == nil {
			err = r.checkCommit(image)
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", dir.Name(), err)
		}
		if byName[name] == nil {
			byName[name] = map[string]v1.Image{}
		}
		byName[name][arch] = image
	}

	indexes := map[string]v1.ImageIndex{}
	for name, images := range byName {
		indexes[name] = empty.Index
		for _, arch := range architectures {
			if images[arch] == nil {
				return nil, fmt.Errorf("the release lacks the image %s for %s; run make release again", name, arch)
			}
			indexes[name] = mutate.AppendManifests(indexes[name], mutate.IndexAddendum{
				Add: images[arch], Descriptor: v1.Descriptor{Platform: &v1.Platform{OS: "linux", Architecture: arch}},
			})
		}
	}
	return indexes, nil
}

// readLayout returns the image of an OCI layout that tools/images has written.
func readLayout(dir string) (name, arch string, image v1.Image, err error) {
	index, err := layout.ImageIndexFromPath(dir)
	if err != nil {
		return "", "", nil, err
	}
	list, err := index.IndexManifest()
	if err != nil {
		return "", "", nil, err
	}
	if len(list.Manifests) != 1 || list.Manifests[0].Platform == nil {
		return "", "", nil, errors.New("it is not an image of make release")
	}

	only := list.Manifests[0]
	name, _, _ = strings.Cut(path.Base(only.Annotations["io.containerd.image.name"]), ":")
	image, err = index.Image(only.Digest)
	return name, only.Platform.Architecture, image, err
}

// checkCommit returns an error unless the program in an image was built from the release's commit,
// without changes. File names show only the version, which many commits share.
func (r *release) checkCommit(image v1.Image) error {
	program, err := readProgram(image)
	if err != nil {
		return fmt.Errorf("read its program: %w", err)
	}
	settings := map[string]string{}
	for _, s := range program.Settings {
		settings[s.Key] = s.Value
	}

	switch {
	case settings["vcs.revision"] != r.commit:
		return fmt.Errorf("it is from the commit %q, but the tree is at %s; run make release again",
			settings["vcs.revision"], r.commit)
	case settings["vcs.modified"] != "false":
		return errors.New("it is from a tree with changes; run make release again")
	}
	return nil
}

// readProgram returns what Go has recorded in the only executable file of an image.
func readProgram(image v1.Image) (*buildinfo.BuildInfo, error) {
	content := mutate.Extract(image)
	defer func() { _ = content.Close() }() // it is only read

	for files := tar.NewReader(content); ; {
		header, err := files.Next()
		if err != nil {
			return nil, err
		}
		if header.Typeflag != tar.TypeReg || header.Mode&0o100 == 0 {
			continue
		}
		program, err := io.ReadAll(files)
		if err != nil {
			return nil, err
		}
		return buildinfo.Read(bytes.NewReader(program))
	}
}
