package config

import (
	"fmt"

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

// readImage finds out in which image the member runs, and takes the variables that belong to an
// image out of env. They count even beside a configuration file. environ is the source of env.
func (t *optionTable) readImage(env *environment, environ []string) (RootPassword, error) {
	variable, image, err := env.lookup("image-defaults")
	if err != nil {
		return RootPassword{}, err
	}
	if variable != "" && t.image == imageNone {
		if err := t.find("image-defaults").Value.Set(image); err != nil {
			return RootPassword{}, fmt.Errorf("invalid value %q for %s: %w", image, variable, err)
		}
	}
	if t.image == imageBitnami {
		return t.readBitnami(env, environ)
	}

	var password RootPassword
	for _, name := range []string{rootPasswordVariable, rootPasswordFileVariable} {
		if env.take(name) != "" {
			password.IsIgnored = true
			env.notices.warn("this variable of Bitnami's image protects nothing here: unless authentication is on, every client may read and write",
				zap.String("variable-name", name),
				zap.String("advice", "use the image dolmen-bitnami, or run `dolmen ctl user add root` and `dolmen ctl auth enable`"))
		}
	}
	return password, nil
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
