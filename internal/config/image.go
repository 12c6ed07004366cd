package config

import (
	"fmt"
	"path/filepath"

	"go.uber.org/zap"
)

// The values of --image-defaults. Dolmen's image has the flag as its default argument, which any
// arguments of the user replace. The replacement of Bitnami's image has it as a variable, because
// Bitnami's defaults also hold with arguments.
const (
	imageNone    = "none"
	imageDolmen  = "dolmen"
	imageBitnami = "bitnami"
)

// PackagedDataDir is the data directory of the systemd unit and of Dolmen's image. Both run the
// member in its parent directory.
const PackagedDataDir = "/var/lib/dolmen/data"

// inImageVariable is "dolmen" in Dolmen's image. Unlike --image-defaults, it outlasts arguments,
// and it sets no defaults.
const inImageVariable = prefixDolmen + "IN_IMAGE"

// Image describes the container image in which the member runs. It is zero outside of one.
type Image struct {
	// Volume is the directory in which Dolmen's image keeps data. It is empty in other images.
	Volume string
	// SetsDataDir is true if Config.DataDir is the default of the image.
	SetsDataDir bool
	// AddsTLS is true if the image's client URL has become https because of a certificate. Up to
	// 1.4, it stayed http.
	AddsTLS bool
	// IsBitnami is true in the replacement of Bitnami's image.
	IsBitnami bool
}

// imageDefaults returns the values of flags that an image sets unless the user does.
func imageDefaults(image string) map[string]string {
	switch image {
	case imageDolmen:
		return map[string]string{
			"data-dir":              PackagedDataDir,
			"listen-client-urls":    "http://0.0.0.0:2379",
			"advertise-client-urls": "http://localhost:2379",
		}
	case imageBitnami:
		return map[string]string{
			"data-dir":              BitnamiDataDir,
			"listen-client-urls":    "http://0.0.0.0:2379",
			"advertise-client-urls": "http://127.0.0.1:2379",
		}
	}
	return nil
}

// readImage finds out in which image the member runs, and takes its variable out of env. It counts
// even beside a configuration file.
func (t *optionTable) readImage(env *environment) (Image, error) {
	variable, image, err := env.lookup("image-defaults")
	if err != nil {
		return Image{}, err
	}
	if variable != "" && t.image == imageNone {
		if err := t.find("image-defaults").Value.Set(image); err != nil {
			return Image{}, fmt.Errorf("invalid value %q for %s: %w", image, variable, err)
		}
	}

	if env.take(inImageVariable) == imageDolmen || t.image == imageDolmen {
		return Image{Volume: filepath.Dir(PackagedDataDir)}, nil
	}
	return Image{IsBitnami: t.image == imageBitnami}, nil
}

// readImagePassword takes the variables of Bitnami's image out of env, also in other images. They
// count even beside a configuration file. environ is the source of env.
func (t *optionTable) readImagePassword(env *environment, environ []string) (RootPassword, error) {
	if t.image == imageBitnami {
		return t.readBitnami(env, environ)
	}

	password, err := readRootPassword(env)
	return RootPassword{Initial: password, WasIgnored: password != ""}, err
}

// setImageDefaults gives the flags that are not in given the image's values, and adds them to it.
func (t *optionTable) setImageDefaults(given map[string]bool) {
	for name, value := range imageDefaults(t.image) {
		if !given[name] {
			_ = t.flags.Set(name, value) // the values are valid constants
			given[name] = true
		}
	}
}

// secureImageDefaults turns TLS on for the client URLs that an image has set, if the operator has
// given a certificate. given has the flags of both, and byOperator only those of the operator.
func (c *Config) secureImageDefaults(given, byOperator map[string]bool) {
	isOfImage := func(flag string) bool { return given[flag] && !byOperator[flag] }
	if !isOfImage("listen-client-urls") || c.ListenClientURLs[0].Scheme == c.ClientTLS.urlScheme() {
		return
	}

	c.Image.AddsTLS = true
	c.ListenClientURLs[0].Scheme = "https"
	if isOfImage("advertise-client-urls") {
		c.AdvertiseClientURLs[0].Scheme = "https"
	}
}

// warnOfLostDefaults warns if arguments have discarded the defaults of Dolmen's image, and no
// client can reach the member as a result. The image's health check passes even then. given has the
// flags that the operator or the image has set.
func (c *Config) warnOfLostDefaults(given map[string]bool, notices *Notices) {
	keepsLoopback := !given["listen-client-urls"] && len(c.Join) == 0 // --join chooses its own addresses
	if c.Image.Volume != "" && keepsLoopback && IsLoopback(c.ListenClientURLs[0].Hostname()) {
		notices.warn("only this container can reach the member, because arguments discard the defaults of the image",
			zap.String("advice", "add --image-defaults=dolmen to the arguments"))
	}
}
