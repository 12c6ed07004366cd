package main

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path"
	"regexp"
	"slices"

	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/partial"
	"github.com/google/go-containerregistry/pkg/v1/static"
	"github.com/google/go-containerregistry/pkg/v1/types"
	"go.yaml.in/yaml/v3"
)

// The media types by which Helm recognizes a chart.
const (
	chartConfigType  = "application/vnd.cncf.helm.config.v1+json"
	chartContentType = "application/vnd.cncf.helm.chart.content.v1.tar+gzip"
)

// imageValue matches the line of values.yaml that has the default image.
var imageValue = regexp.MustCompile(`(?m)^image: .*$`)

// packChart returns the chart with another default image. It does not use Helm, whose archives and
// manifests contain times, so that a second attempt would have other bytes.
func (r *release) packChart(defaultImage string) (v1.Image, error) {
	files, err := readFiles(r.chart)
	if err != nil {
		return nil, err
	}

	var metadata map[string]any
	if err := yaml.Unmarshal(files["Chart.yaml"], &metadata); err != nil {
		return nil, fmt.Errorf("read Chart.yaml: %w", err)
	}
	if metadata["version"] != r.version {
		return nil, fmt.Errorf("it has the version %v instead of %s; run make docs, and commit the result",
			metadata["version"], r.version)
	}
	config, err := json.Marshal(metadata)
	if err != nil {
		return nil, err
	}

	if !imageValue.Match(files["values.yaml"]) {
		return nil, errors.New("values.yaml has no line for the image")
	}
	files["values.yaml"] = imageValue.ReplaceAllLiteral(files["values.yaml"], fmt.Appendf(nil, "image: %q", defaultImage))
	content, err := compress(path.Base(chartRepository), files)
	if err != nil {
		return nil, err
	}
	return partial.CompressedToImage(chart{config, static.NewLayer(content, chartContentType)})
}

// readFiles returns the files in a tar file by their paths.
func readFiles(archive string) (map[string][]byte, error) {
	content, err := os.ReadFile(archive)
	if err != nil {
		return nil, err
	}

	files := map[string][]byte{}
	for r := tar.NewReader(bytes.NewReader(content)); ; {
		header, err := r.Next()
		switch {
		case errors.Is(err, io.EOF):
			return files, nil
		case err != nil:
			return nil, err
		case header.Typeflag == tar.TypeReg:
			if files[header.Name], err = io.ReadAll(r); err != nil {
				return nil, err
			}
		case header.Typeflag != tar.TypeDir:
			return nil, fmt.Errorf("%s is neither a file nor a directory", header.Name)
		}
	}
}

// compress returns a tar.gz file without times and owners, which has the files below a directory.
func compress(dir string, files map[string][]byte) ([]byte, error) {
	var out bytes.Buffer
	zipped := gzip.NewWriter(&out)
	w := tar.NewWriter(zipped)
	for _, name := range slices.Sorted(maps.Keys(files)) {
		header := &tar.Header{Name: path.Join(dir, name), Mode: 0o644, Size: int64(len(files[name]))}
		if err := w.WriteHeader(header); err != nil {
			return nil, err
		}
		if _, err := w.Write(files[name]); err != nil {
			return nil, err
		}
	}
	err := errors.Join(w.Close(), zipped.Close())
	return out.Bytes(), err
}

// chart is a chart as an OCI artifact. It implements partial.CompressedImageCore.
type chart struct {
	config  []byte // Chart.yaml as JSON
	content v1.Layer
}

func (c chart) MediaType() (types.MediaType, error) { return types.OCIManifestSchema1, nil }

func (c chart) RawConfigFile() ([]byte, error) { return c.config, nil }

// LayerByDigest returns the only layer.
func (c chart) LayerByDigest(v1.Hash) (partial.CompressedLayer, error) { return c.content, nil }

func (c chart) RawManifest() ([]byte, error) {
	config, configErr := partial.Descriptor(static.NewLayer(c.config, chartConfigType))
	content, contentErr := partial.Descriptor(c.content)
	if err := errors.Join(configErr, contentErr); err != nil {
		return nil, err
	}
	return json.Marshal(v1.Manifest{
		SchemaVersion: 2, MediaType: types.OCIManifestSchema1, Config: *config, Layers: []v1.Descriptor{*content},
	})
}
