package storage

import (
	"crypto/fips140"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"

	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// findCredentials returns the credentials for source, which is a value of Options.Credentials. It
// fails if neither the environment nor AWS' files have any. For InstanceCredentials it checks
// nothing, because the metadata service of the machine is asked only with the first request.
func findCredentials(source string) (*credentials.Credentials, error) {
	if source == InstanceCredentials {
		return credentials.New(markedProvider{&credentials.IAM{}, "the machine's or pod's role"}), nil
	}
	if source != "" {
		return nil, fmt.Errorf("the source of credentials for backups must be %q or empty", InstanceCredentials)
	}

	// Try the environment first, and then AWS' files. Only the error of the files is reported.
	fromEnvironment := credentials.NewEnvAWS()
	if found, _ := hasKeys(fromEnvironment); found {
		return fromEnvironment, nil
	}
	file := &credentialsFile{}
	if _, err := os.ReadFile(findConfigFile()); errors.Is(err, fs.ErrPermission) {
		// The client would fail on the file config, although the other one may be enough.
		file.Filename = findAWSFile("AWS_SHARED_CREDENTIALS_FILE", "credentials")
	}
	fromFile := credentials.New(markedProvider{file, "the AWS profile"})
	found, err := hasKeys(fromFile)
	if found {
		return fromFile, nil
	}

	const advice = "there are no credentials for S3; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or write them into ~/.aws/credentials; " +
		"for the role of a machine or of a pod (IRSA, Pod Identity), set --backup-s3-credentials=instance"

	// A missing file needs only the advice. Any other error says what is wrong with the file.
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("%s: %w", advice, err)
	}
	return nil, errors.New(advice)
}

// hasKeys retrieves credentials, and reports whether they have both an access key and a secret key.
func hasKeys(c *credentials.Credentials) (bool, error) {
	value, err := c.GetWithContext(&credentials.CredContext{Client: http.DefaultClient})
	if err != nil {
		return false, err
	}
	return value.AccessKeyID != "" && value.SecretAccessKey != "", nil
}

// credentialsFile reads AWS' files config and credentials. Its errors do not quote the files,
// because they contain secrets.
type credentialsFile struct{ credentials.FileAWSCredentials }

// Retrieve implements credentials.Provider.
func (c *credentialsFile) Retrieve() (credentials.Value, error) {
	return c.RetrieveWithCredContext(nil)
}

// RetrieveWithCredContext implements credentials.Provider. It replaces each error that may quote
// the file.
func (c *credentialsFile) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	value, err := c.FileAWSCredentials.RetrieveWithCredContext(cc)

	// These errors quote only names and an exit status.
	isSafe := errors.As(err, new(*fs.PathError)) || errors.As(err, new(*exec.ExitError)) ||
		errors.As(err, new(*exec.Error)) ||
		errors.As(err, new(*url.Error))
	if err != nil && !isSafe {
		err = errors.New(
			"the file or the output of its credential_process is malformed, or the file lacks the profile that AWS_PROFILE names, or the profile needs aws sso login")
	}
	return value, err
}

// markedProvider is a source of credentials whose errors are credentialsErrors. The S3 client
// returns them like those of its own connection.
type markedProvider struct {
	credentials.Provider
	source string
}

// RetrieveWithCredContext implements credentials.Provider.
func (p markedProvider) RetrieveWithCredContext(cc *credentials.CredContext) (value credentials.Value, err error) {
	// The name of the file with a token for single sign-on is a SHA-1.
	fips140.WithoutEnforcement(func() { value, err = p.Provider.RetrieveWithCredContext(cc) })
	if err != nil {
		return value, credentialsError{p.source, err}
	}
	return value, nil
}

// credentialsError says that a request was not sent, because there were no credentials for it.
type credentialsError struct {
	source string
	error
}

func (e credentialsError) Unwrap() error { return e.error }

// classify is bucket.classify for this error.
func (e credentialsError) classify() (text string, kind error) {
	if errors.As(e.error, new(net.Error)) && !errors.As(e.error, new(*fs.PathError)) {
		return fmt.Sprintf("the service that issues the credentials of %s does not answer: %v", e.source, e.error),
			archive.ErrUnavailable
	}
	return fmt.Sprintf("the credentials of %s were not issued: %v; check that it exists and may be used here",
		e.source, e.error), archive.ErrForbidden
}
