// Package machine follows the manual with the packages and the image of a release, on a Debian
// under qemu. That machine has real systemd, NFS and Docker, and no network card. The tests have
// the build tag machine, and need root. Run them with `make test-machine`.
package machine
