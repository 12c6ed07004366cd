package start

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
)

// ErrDataElsewhere refuses a new store in a default directory, if the member's data is probably in
// another one.
var ErrDataElsewhere = errors.New("the member would start empty")

// CheckNoNewStore returns ErrDataElsewhere if a changed or lost setting leads a member away from
// its data. It changes nothing. A program that embeds a member chooses the directory itself.
func CheckNoNewStore(cfg *config.Config, lg *zap.Logger) error {
	if cfg.IsEmbedded {
		return nil
	}
	return errors.Join(checkBitnamiData(cfg, config.BitnamiDataDir, lg), checkDefaultDataDir(cfg))
}

// checkBitnamiData returns ErrDataElsewhere if the data directory is new, and bitnamiDir has a
// member. A member that already has data of its own only gets a warning.
//
// A directory that the operator has named passes, except in Dolmen's image: compose files for
// Bitnami's image often have an ETCD_DATA_DIR, which that image ignores.
func checkBitnamiData(cfg *config.Config, bitnamiDir string, lg *zap.Logger) error {
	dir := cfg.DataDir
	own, _ := os.Stat(dir) // nil if it is new
	other, _ := os.Stat(bitnamiDir)

	// The directory belongs to another user, so its content may be hidden.
	_, err := os.Stat(datadir.MemberDir(bitnamiDir))
	if other == nil || errors.Is(err, os.ErrNotExist) || os.SameFile(own, other) {
		return nil
	}

	if isChosen := !cfg.DataDirOmitted && cfg.Image.Volume == ""; !isChosen && !datadir.HoldsMember(dir) {
		return fmt.Errorf("%w: Bitnami's image has left data in %s; use the image dolmen-bitnami, "+
			"or remove that volume to start with an empty %s", ErrDataElsewhere, bitnamiDir, dir)
	}
	lg.Warn("the member does not use the data that Bitnami's image has left; the image dolmen-bitnami does",
		zap.String("unused", bitnamiDir), zap.String("data-dir", dir))
	return nil
}

// checkDefaultDataDir is CheckNoNewStore for the places in which Dolmen keeps data.
func checkDefaultDataDir(given *config.Config) error {
	dir := given.DataDir
	if isChosen := !given.DataDirOmitted && !given.Image.SetsDataDir; isChosen || datadir.HoldsMember(dir) {
		return nil
	}

	// howToSet tells the operator how to set the data directory. The errors append a path to it.
	howToSet := "give --data-dir="
	switch {
	case given.File.Path != "":
		howToSet = "add to " + given.File.Path + ", which replaces all flags and variables, the line data-dir: "
	case given.Image.Volume != "": // an argument would discard the defaults of the image
		howToSet = "set the variable DOLMEN_DATA_DIR="
	}

	// The error names the first member found. A neighbor may be a copy, so it comes last.
	var others []string
	if !given.Image.SetsDataDir { // that default does not depend on names or the working directory
		others = formerDataDirs(given)
	}
	others = append(others, listNeighbors(given.Image.Volume, dir)...)
	for _, other := range others {
		if datadir.HoldsMember(other) {
			return fmt.Errorf("%[4]w: the default data directory %[1]s is new, but %[2]s has the data of a member. "+
				"To keep using that data, %[3]s%[2]s. To start without it, name %[1]s in the same way",
				dir, other, howToSet, ErrDataElsewhere)
		}
	}

	if given.File.Path != "" && strings.TrimSpace(given.File.Text) == "" {
		return fmt.Errorf("%w: the configuration file is empty. Restore its settings. To start a new member, %s%s",
			ErrDataElsewhere, howToSet, dir)
	}
	return nil
}

// listNeighbors returns an image's volume and its other entries, if dir is in it. Arguments change
// the default data directory there, and a volume usually has one member. The volume itself is the
// data directory in many setups of etcd.
//
// It leaves out entries such as "data.old" beside "data". Operators put data aside in this way when
// they want a member to start without it.
func listNeighbors(volume, dir string) (paths []string) {
	dir, err := filepath.Abs(dir)
	if err != nil || filepath.Dir(dir) != volume {
		return nil
	}

	paths = []string{volume}
	entries, _ := os.ReadDir(volume) // a member must start even if it may not list its volume
	for _, e := range entries {
		suffix, hasName := strings.CutPrefix(e.Name(), filepath.Base(dir))
		if isPutAside := hasName && strings.IndexAny(suffix, ".-_~") == 0; !isPutAside && suffix != "" {
			paths = append(paths, filepath.Join(volume, e.Name()))
		}
	}
	return paths
}

// formerDataDirs returns the paths at which this member may have kept its data before its settings
// changed or got lost. They are guesses: a path need not exist or be a directory.
func formerDataDirs(given *config.Config) (dirs []string) {
	// A configuration file makes the member ignore --data-dir, which may have been in effect before
	// the file was added.
	if given.IgnoredDataDir != "" {
		dirs = append(dirs, given.IgnoredDataDir)
	}

	// The systemd unit and the container image run the member in the parent of PackagedDataDir.
	if wd, err := os.Getwd(); err == nil && wd == filepath.Dir(config.PackagedDataDir) {
		dirs = append(dirs, config.PackagedDataDir)
	}

	// A name from an environment variable may end in a comment by mistake. The member may have used
	// the default directory of the name without that comment.
	if name := config.CutComment(given.Name); name != given.Name {
		dirs = append(dirs, name+".etcd")
	}

	// The default directory is NAME.etcd in the working directory, so it changes with the name. A
	// member without a configured name may have had another one before:
	//   - With --join it is named after its host, whose name changes with each container.
	//   - Its configuration file may have lost the line with the name.
	// A file may also have lost the line with the data directory. Other entries of the working
	// directory are left out, because they may belong to other members.
	hasFile := given.File.Path != ""
	mayHaveOtherName := given.NameOmitted && (len(given.Join) > 0 || hasFile)
	if !mayHaveOtherName && !hasFile {
		return dirs
	}
	entries, _ := os.ReadDir(".") // a member must start even if it may not list its working directory
	for _, e := range entries {
		if isOfName := strings.Contains(e.Name(), ".etcd"); mayHaveOtherName || !isOfName {
			dirs = append(dirs, e.Name())
		}
	}
	return dirs
}
