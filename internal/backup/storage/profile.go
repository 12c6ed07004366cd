package storage

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"gopkg.in/ini.v1"
)

// serverSettings say where a bucket is. An empty endpoint means Amazon. If the region is empty, the
// client asks the server.
type serverSettings struct{ endpoint, region string }

// findServer completes the options from the environment, and then from AWS' file config.
func findServer(o Options) (serverSettings, error) {
	s := serverSettings{o.Endpoint, cmp.Or(o.Region, os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION"))}
	if s.endpoint != "" { // the profile may be for another provider
		return s, nil
	}
	profile, err := readProfile(findConfigFile(), cmp.Or(os.Getenv("AWS_PROFILE"), "default"))
	if err != nil {
		return s, err
	}
	if !strings.EqualFold(os.Getenv("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"), "true") {
		s.endpoint = cmp.Or(os.Getenv("AWS_ENDPOINT_URL_S3"), os.Getenv("AWS_ENDPOINT_URL"), profile.endpoint)
	}

	// A profile's region need not be that of the bucket, and Amazon tells the right one. But its
	// usual servers do not know the buckets of its separate partitions, such as China.
	isSeparate := amazonDomain(profile.region) != amazonDomain("") || strings.HasPrefix(profile.region, "us-gov-")
	if s.endpoint != "" || isSeparate {
		s.region = cmp.Or(s.region, profile.region)
	}
	return s, nil
}

func findConfigFile() string { return findAWSFile("AWS_CONFIG_FILE", "config") }

// findAWSFile returns the path in a variable, or else that of a file in ~/.aws. It is empty if the
// user has no home.
func findAWSFile(variable, name string) string {
	home, err := os.UserHomeDir()
	if path := os.Getenv(variable); path != "" || err != nil {
		return path
	}
	return filepath.Join(home, ".aws", name)
}

// readProfile returns the settings of a profile in AWS' file config. They are empty if the file
// cannot be opened, because a service often has no home that it may read.
func readProfile(path, name string) (serverSettings, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return serverSettings{}, nil
	}
	file, err := ini.LoadSources(ini.LoadOptions{AllowNestedValues: true}, text)
	if err != nil { // the error would quote the file, which may have secrets
		return serverSettings{}, fmt.Errorf("%s is malformed; correct it, or set --backup-s3-endpoint", path)
	}

	profile := file.Section("profile " + name)
	if name == "default" && len(profile.Keys()) == 0 {
		profile = file.Section(name)
	}
	s := serverSettings{profile.Key("endpoint_url").String(), profile.Key("region").String()}

	// A section with services has an endpoint for each of them, which takes precedence.
	for _, line := range file.Section("services " + profile.Key("services").String()).Key("s3").NestedValues() {
		if key, value, _ := strings.Cut(line, "="); strings.TrimSpace(key) == "endpoint_url" {
			s.endpoint = strings.TrimSpace(value)
		}
	}
	return s, nil
}
