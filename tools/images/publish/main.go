// Command publish pushes the images of a release and the Helm chart to a registry. It never
// replaces a published version by other bytes. tools/publish.sh runs it.
package main

import (
	"errors"
	"flag"
	"fmt"
	"maps"
	"os"
	"path"
	"slices"

	"github.com/google/go-containerregistry/pkg/name"
)

const (
	// ownImage is the name of the image that the chart runs.
	ownImage = "dolmen"

	// chartRepository ends with the chart's name, as Helm demands. The image has the same name.
	chartRepository = "charts/dolmen"
)

// release names the files and the destination of one run.
type release struct {
	images, chart   string
	version, commit string
	registry        string
}

func main() {
	var r release
	flag.StringVar(&r.images, "images", "", "directory with an OCI layout for each image and architecture")
	flag.StringVar(&r.chart, "chart", "", "tar file of the chart's directory")
	flag.StringVar(&r.version, "version", "", "tag of the images and the chart")
	flag.StringVar(&r.commit, "commit", "", "commit from which the programs in the images must have been built")
	flag.StringVar(&r.registry, "registry", "", "host of the registry, which a path may follow")
	flag.Parse()

	artifacts, err := r.listArtifacts()
	if err == nil {
		err = publish(artifacts)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "publish:", err)
		os.Exit(1)
	}
}

// listArtifacts returns the images and then the chart, so that a published chart has its image.
func (r *release) listArtifacts() (all []artifact, err error) {
	chartTag, err := r.tag(chartRepository)
	if err != nil {
		return nil, err
	}
	indexes, err := r.readImages()
	if err != nil {
		return nil, err
	}

	var defaultImage string
	for _, image := range slices.Sorted(maps.Keys(indexes)) {
		tag, err := r.tag(image)
		if err != nil {
			return nil, err
		}
		if image == ownImage {
			defaultImage = tag.String()
		}
		all = append(all, artifact{tag, indexes[image]})
	}
	if defaultImage == "" {
		return nil, fmt.Errorf("the release lacks the image %s; run make release again", ownImage)
	}

	chart, err := r.packChart(defaultImage)
	if err != nil {
		return nil, fmt.Errorf("pack the chart: %w", err)
	}
	return append(all, artifact{chartTag, chart}), nil
}

// tag returns the name of this version in a repository of the registry.
func (r *release) tag(repository string) (name.Tag, error) {
	// Without strict validation, a name that lacks a host would mean a public registry.
	tag, err := name.NewTag(r.registry+"/"+repository+":"+r.version, name.StrictValidation)
	if err == nil && path.Clean(tag.String()) != tag.String() {
		err = errors.New("it has a scheme, or a slash too many")
	}
	if err != nil {
		return tag, fmt.Errorf("REGISTRY=%s is not a host with an optional path, as in registry.example.com/team: %w",
			r.registry, err)
	}
	return tag, nil
}
