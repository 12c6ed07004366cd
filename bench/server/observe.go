package server

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/bench/measure"
)

const (
	// settleTime is longer than the pauses within the background work of both servers.
	settleTime = 300 * time.Millisecond

	// idleBytes is more than an idle cluster reads and writes in settleTime, with its heartbeats.
	idleBytes = 16 << 10
)

// Settle waits until running servers have ended their background work on files.
func Settle(ctx context.Context, servers ...*Server) error {
	for last := -float64(idleBytes); ; {
		var sum float64
		for _, s := range servers {
			read, written, err := measure.ProcessIO(s.Pid())
			if err != nil {
				return err
			}
			sum += read + written
		}
		if sum-last < idleBytes {
			return nil
		}
		last = sum

		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(settleTime):
		}
	}
}

// ReadCPU returns the CPU time that running servers have used together.
func ReadCPU(servers ...*Server) (sum time.Duration, err error) {
	for _, s := range servers {
		used, err := measure.ProcessCPU(s.Pid())
		if err != nil {
			return 0, err
		}
		sum += used
	}
	return sum, nil
}

// MeasureCPU returns the server's CPU time for work, and for the background work that follows. It
// is at least the resolution of that time, so it can be a divisor.
func (s *Server) MeasureCPU(ctx context.Context, work func() error) (time.Duration, error) {
	const resolution = 10 * time.Millisecond
	before, err := measure.ProcessCPU(s.Pid())
	if err != nil {
		return 0, err
	}
	if err := work(); err != nil {
		return 0, err
	}
	if err := Settle(ctx, s); err != nil {
		return 0, err
	}
	after, err := measure.ProcessCPU(s.Pid())
	return max(after-before, resolution), err
}

// CountInLog returns how often the server has printed a text since its last start.
func (s *Server) CountInLog(text string) (int, error) {
	log, err := os.ReadFile(s.logPath())
	return bytes.Count(log, []byte(text)), err
}

// ReadMetric returns the value of a metric of the server at an address. The name includes any
// labels. A name without labels stands for the sum over all labels.
func ReadMetric(address, name string) (value float64, err error) {
	res, err := http.Get("http://" + address + "/metrics")
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, res.Body.Close()) }()
	return findMetric(res.Body, name)
}

func findMetric(page io.Reader, name string) (sum float64, err error) {
	isFound := false
	lines := bufio.NewScanner(page)
	for lines.Scan() {
		line := lines.Text()
		if !strings.HasPrefix(line, name+" ") && !strings.HasPrefix(line, name+"{") {
			continue
		}
		value, err := strconv.ParseFloat(line[strings.LastIndexByte(line, ' ')+1:], 64)
		if err != nil {
			return 0, err
		}
		sum, isFound = sum+value, true
	}
	if !isFound {
		return 0, errors.Join(lines.Err(), fmt.Errorf("the server has no metric %s", name))
	}
	return sum, lines.Err()
}
