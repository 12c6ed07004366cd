package main

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"encoding/json"
	"io"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/empty"
	"github.com/google/go-containerregistry/pkg/v1/layout"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
	"github.com/google/go-containerregistry/pkg/v1/types"
)

// buildImage returns the image of a target, with all files in one layer.
func (r *release) buildImage(t *target) (v1.Image, error) {
	files := tree{}
	for _, c := range t.copies {
		if err := files.add(r.stage, c); err != nil {
			return nil, err
		}
	}
	content, err := r.pack(files)
	if err != nil {
		return nil, err
	}
	layer, err := tarball.LayerFromOpener(
		func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(content)), nil },
		tarball.WithMediaType(types.OCILayer), tarball.WithCompressionLevel(gzip.DefaultCompression),
		tarball.WithCompressedCaching)
	if err != nil {
		return nil, err
	}

	created := v1.Time{Time: r.time}
	image := mutate.ConfigMediaType(mutate.MediaType(empty.Image, types.OCIManifestSchema1), types.OCIConfigJSON)
	image, err = mutate.ConfigFile(image, &v1.ConfigFile{
		OS: "linux", Architecture: r.arch, Created: created, Config: t.config, RootFS: v1.RootFS{Type: "layers"},
	})
	if err != nil {
		return nil, err
	}
	return mutate.Append(image, mutate.Addendum{Layer: layer, History: v1.History{Created: created}})
}

// writeArchive writes an image as a tar file of an OCI layout.
func (r *release) writeArchive(file, reference string, image v1.Image) error {
	dir, err := os.MkdirTemp(r.stage, "layout")
	if err != nil {
		return err
	}
	if err := r.writeLayout(dir, reference, image); err != nil {
		return err
	}

	files := tree{}
	if err := files.add(dir, fileCopy{from: "/", to: "/"}); err != nil {
		return err
	}
	for _, e := range files { // the modes on the disk depend on the umask
		e.header.Mode = 0o644
		if e.header.Typeflag == tar.TypeDir {
			e.header.Mode = 0o755
		}
	}
	content, err := r.pack(files)
	if err != nil {
		return err
	}
	return os.WriteFile(file, content, 0o644)
}

// writeLayout writes an OCI layout with one image. It adds manifest.json, which `docker load` needs
// unless Docker keeps its images in containerd.
func (r *release) writeLayout(dir, reference string, image v1.Image) error {
	written, err := layout.Write(dir, empty.Index)
	if err != nil {
		return err
	}
	_, tag, _ := strings.Cut(reference, ":")
	err = written.AppendImage(image, layout.WithPlatform(v1.Platform{OS: "linux", Architecture: r.arch}),
		layout.WithAnnotations(map[string]string{
			"org.opencontainers.image.ref.name": tag,
			"io.containerd.image.name":          "docker.io/library/" + reference, // how runtimes spell a short name
		}))
	if err != nil {
		return err
	}

	manifest, err := image.Manifest()
	if err != nil {
		return err
	}
	blob := func(d v1.Descriptor) string { return path.Join("blobs", d.Digest.Algorithm, d.Digest.Hex) }
	text, err := json.Marshal(tarball.Manifest{{
		Config: blob(manifest.Config), RepoTags: []string{reference}, Layers: []string{blob(manifest.Layers[0])},
	}})
	if err != nil {
		return err
	}
	return written.WriteFile("manifest.json", text, 0o644)
}

// tree has the files of a tar file by their absolute paths.
type tree map[string]*entry

type entry struct {
	header  tar.Header
	content []byte
}

// add copies files from below root into the tree. Missing parent directories belong to root.
func (t tree) add(root string, c fileCopy) error {
	for dir := path.Dir(c.to); dir != "/" && t[dir] == nil; dir = path.Dir(dir) {
		t[dir] = &entry{header: tar.Header{Typeflag: tar.TypeDir, Mode: 0o755}}
	}

	from := filepath.Join(root, c.from)
	return filepath.Walk(from, func(file string, info fs.FileInfo, err error) error {
		name := path.Join(c.to, strings.TrimPrefix(file, from))
		if err != nil || name == "/" {
			return err
		}

		e := &entry{header: tar.Header{Uid: c.uid, Gid: c.gid, Mode: int64(info.Mode().Perm())}}
		if info.Mode()&fs.ModeSticky != 0 {
			e.header.Mode |= 0o1000
		}
		switch info.Mode().Type() {
		case fs.ModeDir:
			e.header.Typeflag = tar.TypeDir
		case fs.ModeSymlink:
			e.header.Typeflag, e.header.Mode = tar.TypeSymlink, 0o777
			e.header.Linkname, err = os.Readlink(file)
		default:
			e.header.Typeflag = tar.TypeReg
			e.content, err = os.ReadFile(file)
		}
		t[name] = e
		return err
	})
}

// pack returns a tar file with the files in the order of their names.
func (r *release) pack(files tree) ([]byte, error) {
	var out bytes.Buffer
	w := tar.NewWriter(&out)
	for _, name := range slices.Sorted(maps.Keys(files)) {
		header, content := files[name].header, files[name].content
		header.Name, header.Size, header.ModTime = name[1:], int64(len(content)), r.time
		if header.Typeflag == tar.TypeDir {
			header.Name += "/"
		}
		if err := w.WriteHeader(&header); err != nil {
			return nil, err
		}
		if _, err := w.Write(content); err != nil {
			return nil, err
		}
	}
	err := w.Close()
	return out.Bytes(), err
}
