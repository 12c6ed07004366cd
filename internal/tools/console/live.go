package console

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/folders"
)

// livePage is the body of a page that shows events as they happen.
type livePage struct {
	Events string // the address of the stream
	From   int64  // the first revision after the page was read
	Ranges []link // the readable keys; nil if the user may read all keys with the prefix
}

// readLive returns the page that shows the changes below a prefix as they happen. The page has no
// changes yet: its script gets them from serveEvents.
func (r *reader) readLive(ctx context.Context) (page, error) {
	prefix := r.query.Get("prefix")
	p := r.newKeyPage(prefix, "")
	p.Title = "Changes"
	t, revision, err := r.findWatchable(ctx, prefix)
	if err != nil {
		return p, err
	}

	if narrowed, ok := t.narrowPrefix(prefix); ok {
		p.Command = r.cluster.Command("ctl watch --prefix", narrowed)
	}
	// serveEvents refuses a stream beyond maxLiveViews, but a browser does not tell the script why
	// a stream was refused. So the limit is also checked here, where the user sees the error.
	if !r.liveViews.hasRoom(r.owner) {
		return p, errManyLiveViews
	}
	p.Body = livePage{r.address("events", "prefix", prefix), revision + 1, r.describeLimits(t)}
	return p, nil
}

// findWatchable returns a tree with the keys that the user may watch below a prefix, and the
// current revision. A watch needs the same permission as a read of its range, so findWatchable
// tests the permission with a read.
func (r *reader) findWatchable(ctx context.Context, prefix string) (t *tree, revision int64, err error) {
	t, err = r.readTree(ctx, func(t *tree) error {
		ranges := t.Below(prefix)
		if len(ranges) == 0 {
			return rpctypes.ErrPermissionDenied
		}

		// readTree calls this function at most twice, and each call needs to probe only one range.
		// In the first call, the only range is the whole prefix. If that is denied, the second call
		// gets the ranges that the user's roles allow, so any of them will do to get the revision.
		//
		// An empty End means no upper bound, which etcd's API writes as folders.FirstKey.
		probe := clientv3.OpGet(ranges[0].Start, clientv3.WithRange(cmp.Or(ranges[0].End, folders.FirstKey)),
			clientv3.WithCountOnly())

		// A transaction without conditions never runs its else branch. So members check the
		// permission for the probe, but count no keys.
		res, err := t.Client.Do(ctx, clientv3.OpTxn(nil, nil, []clientv3.Op{probe}))
		if err == nil {
			revision = res.Txn().Header.Revision
		}
		return err
	})
	return t, revision, err
}

// checkReadable returns an error unless the user may read some keys with a prefix. Pages that read
// no keys call it, so that they too ask a browser to sign in.
func (r *reader) checkReadable(ctx context.Context, prefix string) error {
	_, _, err := r.findWatchable(ctx, prefix)
	return err
}

const (
	// liveInterval is the time between two messages of a stream, and liveEvents how many events a
	// message has. The browser gets only the number of earlier events, so a busy prefix needs no
	// more memory.
	liveInterval, liveEvents = 250 * time.Millisecond, 50
	// filteredEvents replaces liveEvents in a replay, and if the user has set a filter. A page
	// keeps as many rows.
	filteredEvents = 1000
	// A stream goes back at most maxReplay revisions, and reads at most maxReplayBytes of them,
	// because a member may send them faster than the filter reads them.
	maxReplay, maxReplayBytes = 100_000, 64 << 20
	// liveHeartbeat is the longest time without a message. Proxies end a silent stream: nginx does
	// so after 60 seconds.
	liveHeartbeat = 30 * time.Second
	// confirmInterval is how often a stream checks that the cluster answers. etcd's client does not
	// report that a watch has lost its connection.
	confirmInterval = 5 * time.Second
	// writeTimeout ends a stream whose browser reads nothing.
	writeTimeout = 10 * time.Second
)

// liveMessage is one message of a live view.
type liveMessage struct {
	Events []keyRow
	More   int  // the number of earlier events that pass the filter, but have no row in Events
	IsCut  bool // some changes were not searched: they are neither in Events nor counted in More
	Error  string
	// IsFiltered is true if the stream has a filter.
	IsFiltered bool
	// Resume is the revision from which a new stream must continue after this message.
	Resume int64

	// NeedsSignIn makes the browser load the page again, which then is the form to sign in.
	NeedsSignIn bool
	// User is set in the first message. The browser loads the page again if that shows another
	// user.
	User *string
}

// errCutOff ends a stream whose cluster does not answer. The browser says so until a new one
// begins.
var errCutOff = fmt.Errorf("live view: %w", context.DeadlineExceeded)

// keyRow is a version of a key in a list, or its deletion.
type keyRow struct {
	Key, Address string
	Revision     int64
	IsDeleted    bool
	Value        preview
}

// serveEvents sends the changes of the keys with a prefix as server-sent events. It returns when
// the browser leaves or a watch ends. The watches use the session's connection, so they end when
// the session closes it.
//
// With the parameter "filter", it sends only the changes whose rows contain that text. With the
// parameter "from", it first replays the changes since that revision. The page always asks for
// that, so that it misses no change between two streams. A browser that reconnects by itself names
// the revision in the header Last-Event-ID.
func (s *Server) serveEvents(w http.ResponseWriter, r *http.Request, current *session) {
	refuse := func(err error) { http.Error(w, explain(err), chooseStatus(err)) }
	c, signedIn, err := current.connection(s.Connect)
	if err != nil {
		refuse(err)
		return
	}
	rd, prefix := newReader(c, r.URL.Query(), chooseLanguage(r)), r.URL.Query().Get("prefix")

	var watchable *tree
	var currentRevision int64
	err = s.call(r, current, rd, "events", func(ctx context.Context) (err error) {
		watchable, currentRevision, err = rd.findWatchable(ctx, prefix)
		return err
	})
	if err != nil {
		refuse(err)
		return
	}
	if resume := r.Header.Get("Last-Event-ID"); resume != "" {
		rd.query.Set("from", resume)
	}
	from := cmp.Or(rd.number("from"), currentRevision+1) // by default, only future changes are sent
	if rd.badNumber != nil {
		refuse(rd.badNumber)
		return
	}

	// etcd's client puts watches with the same metadata on one gRPC stream. That stream keeps the
	// token with which it was opened, which may have expired by now. A random field in the metadata
	// gives this view a new gRPC stream.
	ctx, cancel := context.WithCancelCause(metadata.AppendToOutgoingContext(clientv3.WithRequireLeader(r.Context()),
		protocol.LiveViewField, rand.Text()))
	defer cancel(nil)
	view, err := s.liveViews.open(current.owner, func() { cancel(errViewEvicted) })
	if err != nil {
		refuse(err)
		return
	}
	var watches sync.WaitGroup
	defer func() {
		cancel(nil)
		watches.Wait()
		view.close()
	}()

	w.Header().Set("Content-Type", "text/event-stream")
	w.Header().Set("X-Accel-Buffering", "no") // nginx would keep the changes until its buffer is full

	// A replay goes back at most maxReplay revisions. If from is older, isCut tells the browser
	// that changes are missing.
	earliest := currentRevision - maxReplay
	changes := &liveChanges{
		reader: rd, filter: strings.ToLower(rd.query.Get("filter")), now: currentRevision,
		replayBytes: maxReplayBytes, isCut: from < earliest, view: view,
	}

	asked := c.Endpoints()
	watches.Go(func() { cancel(awaitCutOff(ctx, c, asked)) })

	// Open a watch for each range that the user may read. The loop waits until each has begun,
	// because the first message of streamEvents tells the browser that all have.
	for _, keys := range watchable.Below(prefix) {
		begun := make(chan struct{})
		signalBegun := sync.OnceFunc(func() { close(begun) }) // collect may call watch several times
		watch := func(ctx context.Context, from int64) clientv3.WatchChan {
			defer signalBegun()
			// An empty End means no upper bound, which etcd's API writes as folders.FirstKey.
			return c.API().Watch(ctx, keys.Start, clientv3.WithRange(cmp.Or(keys.End, folders.FirstKey)),
				clientv3.WithRev(from))
		}
		watches.Go(func() { changes.collect(ctx, max(from, earliest), watch) })
		<-begun
	}
	rd.streamEvents(w, changes, func() bool { return signedIn && !current.hasConnection(c) })

	changes.mu.Lock()
	ended := changes.ended
	changes.mu.Unlock()
	s.signOutIfRefused(current, ended)
}

// awaitCutOff returns errCutOff when the cluster stops answering, and nil when ctx ends. It also
// returns errCutOff when the session leaves the endpoints asked, because an open watch would stay
// at a silent member.
func awaitCutOff(ctx context.Context, c Cluster, asked []string) error {
	for deadline.Sleep(ctx, confirmInterval) {
		_, err := c.Reach(ctx)
		isCut := err != nil || !slices.Equal(asked, c.Endpoints()) || !isConfirmed(ctx, c, confirmTimeout)
		if isCut && ctx.Err() == nil {
			return errCutOff
		}
	}
	return nil
}

// liveChanges has the events for the next message of a live view. It is safe for concurrent use.
type liveChanges struct {
	reader      *reader
	filter      string // in lower case
	now         int64  // the revision at which the stream has begun
	replayBytes int64  // how many bytes of events up to now each watch reads
	view        *liveView
	skipped     atomic.Int64 // events since the last message for which the backlog had no room

	mu     sync.Mutex
	events []keyRow // the newest ones, at most liveEvents or filteredEvents
	more   int      // earlier events that have passed the filter
	isCut  bool     // a part of the replay was left out since the last message
	ended  error    // the reason why the first watch has ended
	// positions has, for each watch, the first revision whose events have not been added.
	positions []int64
}

// watchFunc watches keys from a revision on.
type watchFunc func(ctx context.Context, from int64) clientv3.WatchChan

// collect watches from a revision on and adds the events to c, until ctx or the watch ends. It then
// records the reason in c.ended, which ends the live view.
//
// etcd's client buffers unread events without a bound. So collect reads the watch without delay,
// into a bounded backlog, and another goroutine turns the events into rows.
func (c *liveChanges) collect(ctx context.Context, from int64, watch watchFunc) {
	c.mu.Lock()
	own := len(c.positions)
	c.positions = append(c.positions, from)
	c.mu.Unlock()

	backlog := make(chan *eventBatch, maxBacklogBatches)
	var adding sync.WaitGroup
	adding.Go(func() {
		for batch := range backlog {
			// After ctx has ended, the remaining batches only have their memory released.
			if ctx.Err() == nil {
				c.add(batch.events)
				c.advance(own, batch.events[len(batch.events)-1].Kv.ModRevision+1)
			}
			c.view.release(batch)
		}
	})

	// If old changes are compacted or too large, read skips them: it abandons its watch, and
	// returns the revision at which a new one resumes. resumeAt is 0 if the watch has really ended.
	resumeAt, err := c.read(ctx, from, watch, backlog)
	for resumeAt > 0 {
		c.mu.Lock()
		c.isCut = true // tells the browser that changes are missing
		c.mu.Unlock()
		resumeAt, err = c.read(ctx, resumeAt, watch, backlog)
	}
	close(backlog)
	adding.Wait()
	if cause := context.Cause(ctx); errs.IsAny(cause, errViewEvicted, errCutOff) {
		err = cause
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.ended = cmp.Or(c.ended, err, errors.New("the stream has ended"))
}

// advance records that a watch has added, or reported as missing, all events before a revision.
func (c *liveChanges) advance(watch int, revision int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.positions[watch] = revision
}

// read opens a watch at the revision from, and puts its events into backlog. It skips and counts
// the events for which backlog has no room. When the watch ends, read returns 0 and its error.
//
// In two cases read abandons the watch instead, and returns the revision for the caller's next one:
//   - from is compacted. The next watch begins at the compaction.
//   - The replay exceeds c.replayBytes. The replay consists of the changes up to c.now, which
//     happened before the live view was opened. The next watch begins after them.
func (c *liveChanges) read(
	ctx context.Context, from int64, watch watchFunc, backlog chan<- *eventBatch,
) (resumeAt int64, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var receivedBytes int64 // the bytes of all events of this watch
	for res := range watch(ctx, from) {
		// If the start of the watch is compacted, begin at the compaction instead. A compaction
		// that overtakes a watch after its first events is an error.
		if res.CompactRevision > from && receivedBytes == 0 {
			return res.CompactRevision, nil
		}
		err = cmp.Or(err, res.Err())
		if len(res.Events) == 0 {
			continue
		}

		batch := newEventBatch(res.Events)
		if !c.view.enqueue(backlog, batch) {
			c.skipped.Add(int64(len(res.Events)))
		}
		receivedBytes += batch.bytes

		// A batch that reaches c.now completes the replay, so nothing is left to skip.
		isReplaying := res.Events[len(res.Events)-1].Kv.ModRevision < c.now
		if isReplaying && receivedBytes > c.replayBytes {
			return c.now + 1, nil // skip the rest of the replay
		}
	}
	return 0, err
}

// add turns the events that pass the filter into rows for the next message. That message holds
// liveEvents rows, or filteredEvents rows in a replay or with a filter. Beyond that, its oldest
// rows are only counted, in c.more.
func (c *liveChanges) add(events []*mvccpb.Event) {
	c.mu.Lock()
	defer c.mu.Unlock()
	room := max(liveEvents, len(c.events)) // the message may have begun with a replay
	if c.filter != "" || events[0].Kv.ModRevision <= c.now {
		room = filteredEvents
	}

	// Without a filter every event passes, so it can be counted without making its row.
	if excess := len(events) - room; c.filter == "" && excess > 0 {
		c.more, events = c.more+excess, events[excess:]
	}
	for _, e := range events {
		row := c.reader.describeEvent(e)
		if strings.Contains(strings.ToLower(c.reader.formatRow(row)), c.filter) {
			c.events = append(c.events, row)
		}
	}
	if excess := len(c.events) - room; excess > 0 {
		c.more, c.events = c.more+excess, c.events[excess:]
	}
}

// take returns the next message for the browser, and resets the rows and counts that it reports. If
// a watch has ended, the message has the reason as its Error.
func (c *liveChanges) take() liveMessage {
	c.mu.Lock()
	defer c.mu.Unlock()
	message := liveMessage{Events: c.events, More: c.more, IsCut: c.isCut, IsFiltered: c.filter != ""}
	if len(c.positions) > 0 {
		message.Resume = slices.Min(c.positions)
	}

	// The events for which the backlog had no room never reached the filter. Without a filter all
	// of them would have passed, so they count as further events.
	skipped := int(c.skipped.Swap(0))
	if c.filter == "" {
		message.More += skipped
	} else if skipped > 0 { // it is unknown how many of them match the filter
		message.IsCut = true
	}

	if c.ended != nil {
		message.Error = explain(c.ended)
		message.NeedsSignIn = needsSignIn(rpcerr.Mentioned(c.ended.Error())) // a refused watch has only a text
	}
	c.events, c.more, c.isCut = nil, 0, false
	return message
}

// streamEvents sends the collected changes to the browser every liveInterval. Without news, it only
// sends an empty message after each liveHeartbeat. It returns when a send fails, or when it has
// reported the end of a watch. Once hasSignedOut is true, it sends no further change.
func (r *reader) streamEvents(w http.ResponseWriter, changes *liveChanges, hasSignedOut func() bool) {
	first := liveMessage{User: &r.cluster.API().Username}
	if !first.send(w, r.language) { // so that the browser knows that the stream has begun
		return
	}
	ticker := time.NewTicker(liveInterval)
	defer ticker.Stop()
	lastSent := time.Now()
	for {
		<-ticker.C
		message := changes.take()
		if hasSignedOut() {
			message = liveMessage{Error: errSessionEnded.Error(), NeedsSignIn: true}
		}
		hasNews := len(message.Events) > 0 || message.More > 0 || message.IsCut || message.Error != ""
		if !hasNews && time.Since(lastSent) <= liveHeartbeat {
			continue
		}
		if !message.send(w, r.language) || message.Error != "" {
			return
		}
		lastSent = time.Now()
	}
}

// describeEvent returns the row for an event.
func (r *reader) describeEvent(e *mvccpb.Event) keyRow {
	key := string(e.Kv.Key)
	row := keyRow{
		Key:       key,
		Address:   r.address("versions", "key", key),
		Revision:  e.Kv.ModRevision,
		IsDeleted: e.Type == mvccpb.Event_DELETE,
	}
	row.Value = r.previewStart(key, row.Revision, e.Kv.Value)
	return row
}

// formatRow returns the text that a page shows in the row of an event. It has no secret value, so a
// filter reveals none.
func (r *reader) formatRow(row keyRow) string {
	switch name := formatName(row.Key) + " "; {
	case row.IsDeleted:
		return name + r.say("deleted")
	case row.Value.Encryption != "":
		return name + r.say("encrypted by Kubernetes: %s", row.Value.Encryption)
	default:
		return name + row.Value.Object + row.Value.After
	}
}

// send sends a message, and reports whether the browser still reads.
func (m *liveMessage) send(w http.ResponseWriter, l language) bool {
	var b bytes.Buffer
	if err := loadTemplates()[l].ExecuteTemplate(&b, "events", m); err != nil {
		return false
	}
	control := http.NewResponseController(w)
	if !setWriteDeadline(control, time.Now().Add(writeTimeout)) {
		return false
	}
	fields := "data: " + lineBreaks.Replace(b.String()) // a line break would end the field
	if m.Resume > 0 {
		fields += "\nid: " + formatNumber(m.Resume)
	}
	_, err := fmt.Fprint(w, fields, "\n\n")
	// The deadline must not pass between two messages, because net/http does not promise to extend
	// it then.
	return err == nil && control.Flush() == nil && setWriteDeadline(control, time.Time{})
}
