package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"

	v1 "github.com/google/go-containerregistry/pkg/v1"
)

// target is a stage of the Dockerfile that begins with FROM scratch.
type target struct {
	name   string
	copies []fileCopy
	config v1.Config
}

// fileCopy copies a file, or the content of a directory.
type fileCopy struct {
	from, to string
	uid, gid int
}

// forms has the accepted arguments of each instruction. They exclude variables and the quoting of
// a shell, so that Docker cannot read a line differently.
var forms = map[string]*regexp.Regexp{
	"COPY":        regexp.MustCompile(`^--from=build (?:--chown=(\d+):(\d+) )?(/[\w/.-]+) (/|/[\w/.-]*\w)$`),
	"ENV":         regexp.MustCompile(`^\w+=[\w/:.-]+$`),
	"USER":        regexp.MustCompile(`^\d+:\d+$`),
	"WORKDIR":     regexp.MustCompile(`^/[\w/]+$`),
	"VOLUME":      regexp.MustCompile(`^/[\w/]+$`),
	"EXPOSE":      regexp.MustCompile(`^[\d ]+$`),
	"STOPSIGNAL":  regexp.MustCompile(`^SIG\w+$`),
	"HEALTHCHECK": regexp.MustCompile(`^--start-period=(\w+) CMD (\[.*\])$`),
	"ENTRYPOINT":  regexp.MustCompile(`^\[.*\]$`),
	"CMD":         regexp.MustCompile(`^\[.*\]$`),
}

// parseDockerfile returns the targets of a Dockerfile. It skips the stages before the first one,
// and refuses all that it does not understand after that.
func parseDockerfile(text string) (targets []*target, err error) {
	for line := range strings.Lines(text) {
		line = strings.TrimSpace(line)
		if name, found := strings.CutPrefix(line, "FROM scratch AS "); found {
			config := v1.Config{Volumes: map[string]struct{}{}, ExposedPorts: map[string]struct{}{}}
			targets = append(targets, &target{name: name, config: config})
			continue
		}
		if len(targets) == 0 || line == "" || line[0] == '#' {
			continue
		}
		if err := targets[len(targets)-1].apply(line); err != nil {
			return nil, fmt.Errorf("%s: %w", line, err)
		}
	}
	return targets, nil
}

// apply adds one instruction to the target.
func (t *target) apply(line string) error {
	word, rest, _ := strings.Cut(line, " ")
	form := forms[word]
	if form == nil || !form.MatchString(rest) {
		return errors.New("tools/images does not implement this instruction, or this form of it")
	}

	switch parts, c := form.FindStringSubmatch(rest), &t.config; word {
	case "COPY":
		uid, _ := strconv.Atoi(parts[1]) // 0 without --chown
		gid, _ := strconv.Atoi(parts[2])
		t.copies = append(t.copies, fileCopy{from: parts[3], to: parts[4], uid: uid, gid: gid})
	case "ENV":
		c.Env = append(c.Env, rest)
	case "USER":
		c.User = rest
	case "WORKDIR":
		c.WorkingDir = rest
	case "VOLUME":
		c.Volumes[rest] = struct{}{}
	case "EXPOSE":
		for port := range strings.FieldsSeq(rest) {
			c.ExposedPorts[port+"/tcp"] = struct{}{}
		}
	case "STOPSIGNAL":
		c.StopSignal = rest
	case "HEALTHCHECK":
		var command []string
		period, err := time.ParseDuration(parts[1])
		err = errors.Join(err, json.Unmarshal([]byte(parts[2]), &command))
		c.Healthcheck = &v1.HealthConfig{StartPeriod: period, Test: append([]string{"CMD"}, command...)}
		return err
	case "ENTRYPOINT":
		return json.Unmarshal([]byte(rest), &c.Entrypoint)
	case "CMD":
		return json.Unmarshal([]byte(rest), &c.Cmd)
	}
	return nil
}
