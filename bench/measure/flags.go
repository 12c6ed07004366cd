package measure

import (
	"os"
	"path/filepath"
	"strings"
)

// List is a flag with comma-separated words.
type List []string

func (l *List) String() string { return strings.Join(*l, ",") }

// Set implements flag.Value.
func (l *List) Set(text string) error {
	*l = strings.Split(text, ",")
	return nil
}

// MakeDirectory creates the directory that a flag names and returns its absolute path, for
// processes with another working directory. It does nothing for an empty path.
func MakeDirectory(path string) (string, error) {
	if path == "" {
		return "", nil
	}
	path, err := filepath.Abs(path)
	if err != nil {
		return "", err
	}
	return path, os.MkdirAll(path, 0o755)
}
