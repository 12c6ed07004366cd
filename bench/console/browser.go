package main

import (
	"context"
	"errors"
	"fmt"
	"html"
	"io"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// step is a page that the user opens. The browser then follows the link that continues the page, up
// to more times.
type step struct {
	address string
	form    string // is sent with POST, unless it is empty
	shows   string // a text that the first page must have
	more    int
}

// walk has each kind of page. A search or a count of sizes goes on until the user stops it, here
// after its third page.
var walk = []step{
	{"keys?prefix=/", "", "large/", 0},
	{"keys?prefix=/large/", "", "0000099", 2},
	{"keys?prefix=/large/0005", "", "0005099", 0},
	{"keys?prefix=/busy/", "", "000/", 0},
	{"size?prefix=/large/", "", "Keys: ", 2},
	{"search?prefix=/large/&in=names&text=absent", "", "Found: 0", 2},
	{"search?prefix=/large/&text=absent", "", "Found: 0", 2},
	{"key?key=/large/0005000", "", "number", 0},
	{"key?key=/large/0005000&as=yaml", "", "number: ", 0},
	{"versions?key=/config", "", "<ins>", 0},
	{"versions?key=/deleted", "", "deleted=yes", 0},
	{"versions?key=/deleted&deleted=yes", "", "<ins>", 0},
	{"edit?key=/config", "", "<textarea", 0},
	{"edit?key=/config", "value=new&revision=0", "<ins>", 0},
	{"live?prefix=/busy/", "", "data-events", 0},
	{"cluster", "", "leader", 0},
	{"load", "", "Load", 0},
	{"backup", "", "Backup", 0},
	{"leases", "", "00000000000000", 0},
	{"lease?id=1", "", "left of", 0},
	{"users", "", "Authentication is off", 0},
}

// continuation matches the link with which a page goes on.
var continuation = regexp.MustCompile(
	`<a class="next" href="([^"]*from=[^"]*)"|<li class="more"><a href="([^"]*from=[^"]*)"`)

// browser sends the requests of a browser.
type browser struct {
	base   string
	client http.Client
}

// send sends the request of a step. The caller must close the body.
func (b browser) send(ctx context.Context, s step) (io.ReadCloser, error) {
	method := http.MethodGet
	if s.form != "" {
		method = http.MethodPost
	}
	req, err := http.NewRequestWithContext(ctx, method, b.base+s.address, strings.NewReader(s.form))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	res, err := b.client.Do(req)
	if err != nil {
		return nil, err
	}
	if res.StatusCode != http.StatusOK {
		return nil, errors.Join(fmt.Errorf("%s: %s", s.address, res.Status), res.Body.Close())
	}
	return res.Body, nil
}

// open returns the page of a step.
func (b browser) open(ctx context.Context, s step) (string, error) {
	body, err := b.send(ctx, s)
	if err != nil {
		return "", err
	}
	page, err := io.ReadAll(body)
	if err == nil && !strings.Contains(string(page), s.shows) {
		err = fmt.Errorf("%s does not show %q:\n%s", s.address, s.shows, page)
	}
	return string(page), errors.Join(err, body.Close())
}

// etcdWalk returns the walk for a member of etcd. It counts the large folder so slowly that the
// first page ends before this folder.
func etcdWalk() []step {
	steps := slices.Clone(walk)
	steps[0].shows = "busy/"
	return steps
}

// recordWalk goes through a walk, prints the times of its pages, and returns its requests. missed
// says that a page was too slow.
func (b browser) recordWalk(
	ctx context.Context, out io.Writer, steps []step,
) (recorded []step, missed bool, err error) {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "page\tmedian, ms\tslowest")
	for _, first := range steps {
		var times []float64
		for s, i := first, 0; i <= first.more && s.address != ""; i++ {
			recorded = append(recorded, s)
			var page string
			for range pageRuns {
				began := time.Now()
				if page, err = b.open(ctx, s); err != nil {
					return nil, false, err
				}
				times = append(times, time.Since(began).Seconds()*1000)
			}
			s = step{}
			if link := continuation.FindStringSubmatch(page); link != nil {
				s.address = html.UnescapeString(link[1] + link[2])
			}
		}
		missed = missed || slices.Max(times) >= maxPageTime
		fmt.Fprintf(w, "%s %s\t%.1f\t%.1f\n", first.address, first.form, measure.Median(times), slices.Max(times))
	}
	return recorded, missed, w.Flush()
}

// newReplay returns a function that repeats recorded requests at a rate until its context ends.
// Each call goes on where the last one has ended.
func (b browser) newReplay(recorded []step, rate float64) func(context.Context) error {
	n := 0
	return func(ctx context.Context) error {
		return b.whileWatching(ctx, func() error {
			_, err := measure.MeasurePaced(ctx, time.Duration(float64(time.Second)/rate), func() error {
				// a page that is cut off would go on in the next part of the round
				_, err := b.open(context.WithoutCancel(ctx), recorded[n%len(recorded)])
				n++
				return err
			}, nil)
			return err
		})
	}
}

// whileWatching calls run, which must end with ctx. Meanwhile a live view shows the writes of the
// other clients.
func (b browser) whileWatching(ctx context.Context, run func() error) error {
	events, err := b.send(ctx, step{address: "events?prefix=/busy/"})
	if err != nil {
		return err
	}
	watched := make(chan error, 1)
	go func() {
		_, err := io.Copy(io.Discard, events)
		if ctx.Err() == nil {
			watched <- errors.Join(errors.New("the live view has ended"), err)
		}
		close(watched)
	}()
	if err := run(); err != nil {
		return errors.Join(err, events.Close())
	}
	return errors.Join(<-watched, events.Close())
}
