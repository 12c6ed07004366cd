package online

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"os"

	"github.com/spf13/pflag"
	"go.etcd.io/etcd/client/pkg/v3/tlsutil"
	envflags "go.etcd.io/etcd/pkg/v3/flags"

	"github.com/dolmen-io/dolmen/internal/base/input"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/certs/pemfile"
	"github.com/dolmen-io/dolmen/internal/client/remote"
)

// convertCertificates lets a command of etcdctl use the files of an access that a member can read
// and etcdctl cannot, such as those in UTF-16. It sets their flags to converted copies in memory.
// It fails for a CA file without certificates, with which etcdctl would only time out. The command
// reports other mistakes in etcdctl's words.
func convertCertificates(flags *pflag.FlagSet, a *remote.Access) error {
	caFlag, certFlag, keyFlag := a.FlagPrefix+"cacert", a.FlagPrefix+"cert", a.FlagPrefix+"key"
	for flag, path := range map[string]*string{caFlag: &a.CACert, certFlag: &a.Cert, keyFlag: &a.Key} {
		if err := replacePipe(flags, flag, path); err != nil {
			return fmt.Errorf("use --%s: %w", flag, err)
		}
	}

	converted := map[string][]byte{}
	isNeeded := false // etcdctl cannot work with the files as they are
	if isRegularFile(a.CACert) {
		all, pool, err := certs.ReadAuthorities(a.CACert)
		if errors.Is(err, pemfile.ErrNoBlock) && a.VerifiesMembers() {
			return fmt.Errorf("use --%s: %w", caFlag, err)
		}
		if plain, _ := tlsutil.NewCertPool([]string{a.CACert}); err == nil && !pool.Equal(plain) { // nil after an error
			isNeeded = plain == nil || plain.Equal(x509.NewCertPool()) && a.VerifiesMembers()
			for _, cert := range all {
				converted[caFlag] = appendPEM(converted[caFlag], "CERTIFICATE", cert.Raw)
			}
		}
	}

	if isRegularFile(a.Cert) && isRegularFile(a.Key) {
		_, plainErr := tls.LoadX509KeyPair(a.Cert, a.Key)
		if pair, err := certs.ReadKeyPair(a.Cert, a.Key); err == nil && plainErr != nil {
			key, err := x509.MarshalPKCS8PrivateKey(pair.PrivateKey)
			if err != nil {
				return fmt.Errorf("convert --%s: %w", keyFlag, err)
			}
			isNeeded = true
			converted[keyFlag] = appendPEM(nil, "PRIVATE KEY", key)
			for _, cert := range pair.Certificate {
				converted[certFlag] = appendPEM(converted[certFlag], "CERTIFICATE", cert)
			}
		}
	}

	if err := setFileFlags(flags, converted); err != nil && isNeeded {
		return fmt.Errorf("convert the certificates: %w; save them as plain PEM in ASCII", err)
	}
	return nil
}

// replacePipe sets a flag and its path to a file in memory if they name a pipe. Some commands read
// the file twice.
func replacePipe(flags *pflag.FlagSet, flag string, path *string) error {
	if !keepsInMemory || !input.IsPipe(*path) {
		return nil
	}
	content, err := input.ReadFile(*path)
	if err == nil {
		err = setFileFlags(flags, map[string][]byte{flag: content})
	}
	*path = flags.Lookup(flag).Value.String()
	return err
}

// readDestination returns the access to the destination of make-mirror. For other commands it has
// no files.
func readDestination(flags *pflag.FlagSet) *remote.Access {
	a := &remote.Access{Endpoints: flags.Args(), FlagPrefix: "dest-"}
	a.CACert, _ = flags.GetString("dest-cacert") // it fails only for a command without the flag
	a.Cert, _ = flags.GetString("dest-cert")
	a.Key, _ = flags.GetString("dest-key")
	return a
}

// isRegularFile reports whether a file can be read twice, unlike the pipe of --cacert=<(...).
func isRegularFile(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.Mode().IsRegular()
}

func appendPEM(text []byte, kind string, der []byte) []byte {
	return append(text, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})...)
}

// setFileFlags sets flags of etcdctl, which take only the names of files, to files in memory with
// these contents. It removes their variables, because etcdctl ends if a flag has a variable too.
func setFileFlags(flags *pflag.FlagSet, contents map[string][]byte) error {
	for flag, content := range contents {
		path, err := keepInMemory(content)
		if err == nil {
			err = flags.Set(flag, path)
		}
		if err != nil {
			return err
		}
		_ = os.Unsetenv(envflags.FlagToEnv("ETCDCTL", flag)) // it fails only for an invalid name
	}
	return nil
}
