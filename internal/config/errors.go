package config

import (
	"errors"
	"fmt"
)

// ErrHelp and ErrVersion say that the command line has --help or --version. The program prints the
// text and exits with status 0.
var (
	ErrHelp    = errors.New("help requested")
	ErrVersion = errors.New("version requested")
)

// ErrAdvertiseClientURLs is the validation error for listening somewhere without telling clients
// where.
var ErrAdvertiseClientURLs = errors.New(
	"--advertise-client-urls is required when --listen-client-urls is set explicitly")

// Validation errors that programs with an embedded member can compare.
var (
	ErrConflictBootstrap = errors.New(`multiple discovery or bootstrap flags are set. ` +
		`Choose one of "initial-cluster", "discovery-endpoints" or "discovery-srv"`)
	ErrRotationOutput = errors.New(
		"--log-outputs requires a single file path when --log-rotate-config-json is defined")
)

// ErrUnprotected refuses settings that ask for a protection which would have no effect.
var ErrUnprotected = errors.New("a protection would have no effect")

// UsageError is a command line that cannot be read: an unknown flag or a value that does not parse.
// The program prints it as one line on stderr and exits with status 2.
type UsageError struct{ Err error }

func (e *UsageError) Error() string { return e.Err.Error() }

// Unwrap returns what the flag's parser said.
func (e *UsageError) Unwrap() error { return e.Err }

// FileURLError is a URL in the configuration file that does not parse. The program prints it as one
// line on stderr and exits with status 1.
type FileURLError struct {
	Key string // as in the file
	Err error
}

func (e *FileURLError) Error() string {
	return fmt.Sprintf("unexpected error setting up %s: %v", e.Key, e.Err)
}

// Unwrap returns what is wrong with the URL.
func (e *FileURLError) Unwrap() error { return e.Err }

// ShadowedError is an environment variable whose flag has another value on the command line. The
// program logs it at fatal level with the variable as field "environment-variable" and exits with
// status 1.
type ShadowedError struct {
	Variable string // its name; flags made from several variables report the first
}

// Error is etcd's text, to the doubled parenthesis.
func (e *ShadowedError) Error() string {
	return "conflicting environment variable is shadowed by corresponding command-line flag (either unset environment variable or disable flag))"
}
