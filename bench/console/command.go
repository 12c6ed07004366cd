package main

import (
	"bufio"
	"context"
	"errors"
	"net/http/cookiejar"
	"os"
	"os/exec"
	"strings"
)

// startConsole starts the command dolmen console for an endpoint, and returns a browser that has
// opened it. stop ends the command.
func startConsole(ctx context.Context, program, endpoint string) (b browser, stop func(), err error) {
	cmd := exec.CommandContext(ctx, program, "console", "--no-browser", "--listen=127.0.0.1:0", "--endpoints="+endpoint)
	cmd.Stderr = os.Stderr
	output, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return b, nil, err
	}
	stop = func() { _, _ = cmd.Process.Kill(), cmd.Wait() }
	err = errors.New("dolmen console has printed no address")
	for lines := bufio.NewScanner(output); lines.Scan(); {
		if base, key, found := strings.Cut(strings.TrimSpace(lines.Text()), "?key="); found {
			b.base = base
			if b.client.Jar, err = cookiejar.New(nil); err == nil {
				_, err = b.open(ctx, step{address: "?key=" + key})
			}
			break
		}
	}
	if err != nil {
		stop()
	}
	return b, stop, err
}
