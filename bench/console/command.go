package main

import (
	"context"
	"fmt"
	"net/http/cookiejar"
	"os"
	"os/exec"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// startConsole starts the command dolmen console for an endpoint, and returns a browser that has
// opened it. stop ends the command.
func startConsole(ctx context.Context, program, endpoint string) (b browser, stop func(), err error) {
	cmd := exec.CommandContext(ctx, program, "console", "--no-browser", "--listen=127.0.0.1:0", "--endpoints="+endpoint)
	cmd.Stderr = os.Stderr
	console, err := proc.Start(cmd)
	if err != nil {
		return b, nil, err
	}
	address, err := console.AwaitText(time.Minute, "?key=")
	if err != nil {
		return b, nil, fmt.Errorf("dolmen console has printed no address: %w", err)
	}

	base, key, _ := strings.Cut(address, "?key=")
	b.base = base
	if b.client.Jar, err = cookiejar.New(nil); err == nil {
		_, err = b.open(ctx, step{address: "?key=" + key})
	}
	if err != nil {
		console.Kill()
	}
	return b, console.Kill, err
}
