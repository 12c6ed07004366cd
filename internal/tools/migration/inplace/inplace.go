// Package inplace predicts whether Dolmen can take the place of a running etcd member. It applies
// the parser and the rules of a member's start to etcd's settings, and changes nothing.
package inplace

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strings"
	"time"

	"go.etcd.io/etcd/pkg/v3/netutil"

	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/server"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/tools/migration/inplace/launch"
)

// Plan checks the member that the sources describe. It reads the member's files, and asks the other
// members for their versions. Errors become a part of the report.
func Plan(ctx context.Context, from launch.Sources, now time.Time) *Report {
	r := newReport()
	r.runChecks(ctx, from, now)
	r.conclude(from.Manifest)
	return r
}

func (r *Report) runChecks(ctx context.Context, from launch.Sources, now time.Time) {
	spec, err := launch.Read(from)
	if err != nil {
		r.record(checkFlags, Unchecked, "%v", explainAccess(err))
		return
	}
	r.Notes = append(r.Notes, spec.Notes...)
	if usesBitnami(spec) {
		r.adviseBitnami(spec)
		spec.Environ = append(spec.Environ, config.BitnamiImageVariable)
	}
	if spec.Pod != nil {
		r.checkPod(spec.Pod)
		if !runsMember(r.Image, spec.Pod.Program) {
			return // the arguments are those of another program
		}
	}

	cfg, notices, err := parseSettings(spec)
	r.addNotices(notices)
	if err != nil {
		r.recordSettingsError(err)
		return
	}
	r.record(checkFlags, OK, "Dolmen accepts the settings of the member %s", cfg.Name)
	r.checkInstaller(cfg.DataDir)
	if err := errors.Join(checkTokenKeys(cfg, spec, now), cfg.UseHostPaths(spec.HostPath)); err != nil {
		r.recordSettingsError(err)
		return
	}

	// checkTokenKeys and CheckConversion read the files at their paths on this machine. The latter
	// also reports each problem of the directory in a line of its own.
	err = server.Check(ctx, cfg, server.CheckOptions{SkipsFiles: true})
	if _, isOfDirectory := errors.AsType[*server.StartError](err); err != nil && !isOfDirectory {
		r.recordSettingsError(err)
	}

	found, err := server.CheckConversion(ctx, cfg)
	if err != nil {
		r.recordDirectoryError(err)
		return
	}
	r.recordConversion(cfg, found, now)
}

// parseSettings returns the completed configuration with which Dolmen would start.
func parseSettings(spec *launch.Spec) (*config.Config, config.Notices, error) {
	cfg, notices, err := config.ParseMounted(spec.Args, spec.Environ, engines.DescribeAll(), spec.HostPath)
	if err != nil {
		return nil, notices, err
	}
	return cfg, append(notices, cfg.Complete(netutil.GetDefaultHost)...), nil
}

// checkTokenKeys returns the error with which --auth-token would end the start.
func checkTokenKeys(cfg *config.Config, spec *launch.Spec, now time.Time) error {
	opts, err := auth.ParseTokenOptions(cfg.Auth.Token)
	if err != nil || opts.IsSimple() {
		return err
	}
	readFile := func(name string) ([]byte, error) {
		name, err := spec.HostPath(name)
		if err != nil {
			return nil, err
		}
		return os.ReadFile(name)
	}
	_, err = auth.NewTokens(auth.TokenConfig{Options: opts, Random: rand.Reader, ReadFile: readFile}, now)
	return err
}

// recordSettingsError tells settings that Dolmen refuses from those that this process cannot see.
func (r *Report) recordSettingsError(err error) {
	if shadowed, ok := errors.AsType[*config.ShadowedError](err); ok {
		err = fmt.Errorf("%s differs from its flag; remove one of them", shadowed.Variable)
	}
	result := Failed
	if errs.IsAny(err, fs.ErrNotExist, fs.ErrPermission, launch.ErrUnknownPath) {
		result = Unchecked
	}
	r.record(checkFlags, result, "%v", explainAccess(err))
}

// explainAccess adds advice to a permission error. files.ExplainAccess would suggest chown, which
// could lock the running etcd out.
func explainAccess(err error) error {
	if errors.Is(err, fs.ErrPermission) {
		return fmt.Errorf("%w; run this command as etcd's user, or with sudo", err)
	}
	return err
}

// addNotices notes the warnings that the member would log about its settings.
func (r *Report) addNotices(notices config.Notices) {
	notices.Log(config.NewWarningLogger(func(warning string) {
		// etcd gives the same warning to nearly every member, and the swap does not affect it.
		if !strings.HasPrefix(warning, "Running http and grpc server on single port") {
			r.Notes = append(r.Notes, warning)
		}
	}))
}

// conclude sets the verdict, and the next step unless a check has chosen it.
func (r *Report) conclude(manifest string) {
	r.Verdict = OK
	for _, c := range r.Checks {
		r.Verdict = worse(r.Verdict, c.Result)
	}

	step := "stop etcd and start dolmen with the same settings (in a container: the image " + r.Image + ")"
	switch {
	case manifest != "":
		step = "copy " + manifest + " to another directory, and set the image in the original to " + r.Image
	case r.Image == imageBitnami:
		step = "change the container's image to " + r.Image
	}
	r.Next = cmp.Or(r.Next, map[Result]string{
		OK:        "Save a snapshot. Then " + step + ". Check the result with `dolmen status`.",
		Failed:    "Keep etcd running, follow the advice of the failed checks, and repeat this command.",
		Unchecked: "Follow the advice in the unchecked lines, and repeat this command.",
	}[r.Verdict])
}
