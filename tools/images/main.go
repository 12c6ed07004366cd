// Command images writes the images of a Dockerfile as OCI archives, without Docker. The same input
// gives the same bytes. tools/images.sh runs it.
package main

import (
	"encoding/pem"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/crypto/x509roots/fallback/bundle"
)

// release has what the images of one run share.
type release struct {
	stage   string // stands for the root directory of the Dockerfile's stage "build"
	arch    string
	version string
	time    time.Time
}

func main() {
	var r release
	flag.StringVar(&r.stage, "stage", "", "directory with the files that the images copy from the stage build")
	flag.StringVar(&r.arch, "arch", "", "processor of the program, as Go names it")
	flag.StringVar(&r.version, "version", "", "tag of the images")
	seconds := flag.Int64("time", 0, "time of all files, in seconds since 1970")
	dockerfile := flag.String("dockerfile", "", "path of the Dockerfile")
	out := flag.String("out", "", "the archives are OUT.TARGET.oci.tar")
	flag.Parse()
	r.time = time.Unix(*seconds, 0).UTC()

	if err := r.write(*dockerfile, *out); err != nil {
		fmt.Fprintln(os.Stderr, "images:", err)
		os.Exit(1)
	}
}

// write writes an archive for each target of a Dockerfile.
func (r *release) write(dockerfile, out string) error {
	text, err := os.ReadFile(dockerfile)
	if err != nil {
		return err
	}
	targets, err := parseDockerfile(string(text))
	if err != nil {
		return fmt.Errorf("%s: %w", dockerfile, err)
	}
	if err := writeAuthorities(filepath.Join(r.stage, "etc/ssl/certs/ca-certificates.crt")); err != nil {
		return err
	}

	for _, t := range targets {
		image, err := r.buildImage(t)
		if err != nil {
			return fmt.Errorf("build the image %s: %w", t.name, err)
		}
		if err := r.writeArchive(out+"."+t.name+".oci.tar", r.reference(t), image); err != nil {
			return fmt.Errorf("write the image %s: %w", t.name, err)
		}
	}
	return nil
}

// reference returns the name and the tag of an image. A tag cannot have the plus of "+dirty".
func (r *release) reference(t *target) string {
	name := "dolmen"
	if t.name != name {
		name += "-" + t.name
	}
	return name + ":" + strings.ReplaceAll(r.version, "+", "-")
}

// writeAuthorities writes the public certificate authorities. Those of this machine would make
// releases differ, and may include private ones.
func writeAuthorities(path string) error {
	var text []byte
	for root := range bundle.Roots() {
		if root.Constraint == nil { // PEM cannot express that trust has ended at a date
			text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: root.Certificate})...)
		}
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	if err := os.WriteFile(path, text, 0o644); err != nil {
		return err
	}
	return os.Chmod(path, 0o644) // whatever the umask is
}
