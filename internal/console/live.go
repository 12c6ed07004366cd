package console

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/internal/rpc"
)

// livePage is the body of a page that shows events as they happen.
type livePage struct {
	Events string // the address of the stream
	Ranges []link // the readable keys; nil if the user may read all keys with the prefix
}

func (r *reader) readLive(ctx context.Context) (page, error) {
	prefix := r.query.Get("prefix")
	p := r.newKeyPage(prefix, "")
	p.Title = "Changes"
	t, err := r.findWatchable(ctx, prefix)
	if err == nil {
		p.Command = r.cluster.Command("ctl watch --prefix", t.narrowPrefix(prefix))
		p.Body = livePage{r.address("events", "prefix", prefix), r.describeLimits(t)}
	}
	return p, err
}

// findWatchable returns a tree with the keys that the user may watch below a prefix. Members check
// a watch like a range. They also check the ranges in a branch of a transaction that does not run,
// and then count no keys.
func (r *reader) findWatchable(ctx context.Context, prefix string) (*tree, error) {
	return r.readTree(ctx, func(t *tree) error {
		ranges := t.below(prefix)
		if len(ranges) == 0 {
			return rpctypes.ErrPermissionDenied
		}
		probe := clientv3.OpGet(ranges[0].Start, clientv3.WithRange(cmp.Or(ranges[0].End, firstKey)),
			clientv3.WithCountOnly())
		_, err := t.client.Do(ctx, clientv3.OpTxn(nil, nil, []clientv3.Op{probe}))
		return err
	})
}

const (
	// liveInterval is the time between two messages of a stream, and liveEvents how many events a
	// message has. The browser gets only the number of further events, so a busy prefix needs no
	// more memory.
	liveInterval, liveEvents = 250 * time.Millisecond, 50
	// liveHeartbeat is the longest time without a message. Proxies end a silent stream: nginx does
	// so after 60 seconds.
	liveHeartbeat = 30 * time.Second
	// writeTimeout ends a stream whose browser reads nothing.
	writeTimeout = 10 * time.Second
)

// liveMessage is one message of a live view.
type liveMessage struct {
	Events []keyRow
	More   int
	Error  string
}

// keyRow is a version of a key in a list, or its deletion.
type keyRow struct {
	Key, Address string
	Revision     int64
	IsDeleted    bool
	Value        preview
}

// serveEvents sends the changes of the keys with a prefix until the browser leaves, as server-sent
// events. It ends with the session, too.
func (s *Server) serveEvents(w http.ResponseWriter, r *http.Request, current *session) {
	c, _, err := current.connection(s.Connect)
	rd, prefix := newReader(c, r.URL.Query(), chooseLanguage(r)), r.URL.Query().Get("prefix")
	var t *tree
	if err == nil {
		ctx, cancel := context.WithTimeout(r.Context(), pageTimeout)
		t, err = rd.findWatchable(ctx, prefix)
		cancel()
	}
	if err != nil {
		http.Error(w, explain(err), chooseStatus(err))
		return
	}
	w.Header().Set("Content-Type", "text/event-stream")
	w.Header().Set("X-Accel-Buffering", "no") // nginx would keep the changes until its buffer is full
	var changes liveChanges
	var watches sync.WaitGroup
	defer watches.Wait()
	// The watches of a client share a stream if they have the same metadata. A stream keeps its
	// first token, which may have expired for a later view.
	ctx, cancel := context.WithCancel(metadata.AppendToOutgoingContext(clientv3.WithRequireLeader(r.Context()),
		rpc.LiveViewField, rand.Text()))
	defer cancel()
	for _, keys := range t.below(prefix) {
		watch := c.API().Watch(ctx, keys.Start, clientv3.WithRange(cmp.Or(keys.End, firstKey)))
		watches.Go(func() { changes.collect(watch) })
	}
	rd.streamEvents(w, &changes)
}

// liveChanges has the events for the next message of a live view. It is safe for concurrent use.
type liveChanges struct {
	mu     sync.Mutex
	events []*mvccpb.Event // at most liveEvents
	more   int
	ended  error // the reason why the first watch has ended
}

// collect reads a watch until it ends. It never waits for the browser, because etcd's client
// buffers unread events without a bound.
func (c *liveChanges) collect(watch clientv3.WatchChan) {
	for res := range watch {
		c.add(res.Events, res.Err())
	}
	c.add(nil, errors.New("the stream has ended"))
}

// add adds events. ended is nil unless their watch has ended.
func (c *liveChanges) add(events []*mvccpb.Event, ended error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	shown := min(len(events), liveEvents-len(c.events))
	c.events, c.more, c.ended = append(c.events, events[:shown]...), c.more+len(events)-shown, cmp.Or(c.ended, ended)
}

// take removes the events, and returns them with the number of further ones.
func (c *liveChanges) take() (events []*mvccpb.Event, more int, ended error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	events, more = c.events, c.more
	c.events, c.more = nil, 0
	return events, more, c.ended
}

// streamEvents sends messages until the browser leaves or a watch ends.
func (r *reader) streamEvents(w http.ResponseWriter, changes *liveChanges) {
	if !new(liveMessage).send(w, r.language) { // so that the browser knows that the stream has begun
		return
	}
	ticker := time.NewTicker(liveInterval)
	defer ticker.Stop()
	for sent := time.Now(); ; {
		<-ticker.C
		events, more, ended := changes.take()
		if len(events) == 0 && ended == nil && time.Since(sent) <= liveHeartbeat {
			continue
		}
		message := liveMessage{More: more}
		for _, e := range events {
			message.Events = append(message.Events, r.describeEvent(e))
		}
		if ended != nil {
			message.Error = explain(ended)
		}
		if !message.send(w, r.language) || ended != nil {
			return
		}
		sent = time.Now()
	}
}

func (r *reader) describeEvent(e *mvccpb.Event) keyRow {
	key := string(e.Kv.Key)
	row := keyRow{
		Key:       key,
		Address:   r.address("versions", "key", key),
		Revision:  e.Kv.ModRevision,
		IsDeleted: e.Type == mvccpb.Event_DELETE,
	}
	v := r.inspect(key, e.Kv.Value)
	row.Value = r.newPreview(key, row.Revision, v)
	if !v.IsSecret && v.Object == "" && v.Encryption == "" {
		row.Value.After = flatten(v.bytes, 0, previewBytes)
		if v.Size() > previewBytes {
			row.Value.After += "…"
		}
	}
	return row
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
	_, err := fmt.Fprintf(w, "data: %s\n\n", lineBreaks.Replace(b.String())) // a line break would end the field
	// The deadline must not pass between two messages, because net/http does not promise to extend
	// it then.
	return err == nil && control.Flush() == nil && setWriteDeadline(control, time.Time{})
}
