// Package surface checks that users of a released version find everything again in the present
// source: the Go API, commands, flags, environment variables, settings in the configuration file,
// fields of JSON, exit statuses, HTTP answers and metrics. Additions are allowed. Both versions are
// asked from outside.
package surface
