package console

import (
	"bytes"
	"cmp"
	"context"
	"embed"
	"fmt"
	"html/template"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// History is the versions of a key.
type History struct {
	Versions  []Version // newest first
	Compacted int64     // the revision up to which versions were removed, 0 if there was no compaction
	// HasOlder says that the cluster has older versions than these, and IsIncomplete that reading took too long, so that newer ones may be missing.
	HasOlder, IsIncomplete bool
}

// Version is a version of a key, or its deletion.
type Version struct {
	Revision, Lease int64
	Time            time.Time // zero if it is not known
	User            string    // empty if it is not known
	IsDeleted       bool
	Size            int
	Changes         []string // the lines that differ from the version before, beginning with + or -
	MoreChanges     int      // how many further lines differ
}

// page is what the templates show.
type page struct {
	Title, Error      string
	User              string
	CanSignIn         bool   // whether there is a link to sign in. Otherwise there is a button to sign out
	Prefix, Separator string // for the form that goes to a prefix
	Command           string // shows the same in a terminal
	Parents           []link
	Body              any
}

// link is a link to another page of the console.
type link struct {
	Text, Address string
	IsCurrent     bool
}

//go:embed pages.html
var pagesHTML embed.FS

var templates = template.Must(template.New("").Funcs(template.FuncMap{
	"size":  func(n int) string { return humanize.Bytes(uint64(n)) },
	"lease": func(id int64) string { return fmt.Sprintf("%016x", id) },
	"name":  telemetry.QuoteUnprintable,
	"time":  func(t time.Time) string { return t.Local().Format("2006-01-02 15:04:05 MST") },
}).ParseFS(pagesHTML, "pages.html"))

// writePage writes a page with the template of that name.
func writePage(w http.ResponseWriter, _ *http.Request, status int, name string, p page) {
	var b bytes.Buffer
	if err := templates.ExecuteTemplate(&b, name, p); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.WriteHeader(status)
	_, _ = w.Write(b.Bytes()) // it fails if the browser has left
}

// servePage answers with a page about the cluster. If the cluster wants to know the user, it answers with the form to sign in instead.
func (s *Server) servePage(w http.ResponseWriter, r *http.Request, current *session, name string) {
	read := map[string]func(*reader, context.Context) (page, error){
		"keys": (*reader).readKeys, "key": (*reader).readKey, "versions": (*reader).readVersions, "live": (*reader).readLive, "edit": (*reader).readEdit,
		"cluster": (*reader).readCluster, "leases": (*reader).readLeases, "lease": (*reader).readLease, "users": (*reader).readUsers,
	}[name]
	switch {
	case name == "":
		redirect(w, "keys")
		return
	case name == "sign-in":
		writePage(w, r, http.StatusOK, name, page{Title: "Sign in", Body: "keys"})
		return
	case read == nil:
		http.NotFound(w, r)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), pageTimeout)
	defer cancel()
	c, signedIn, err := current.connection(s.Connect)
	rd := newReader(c, r.URL.Query())
	var p page
	status := http.StatusOK
	if err == nil {
		p, err = read(rd, ctx)
		p.User = c.API().Username
	}
	switch {
	case needsSignIn(err):
		writePage(w, r, http.StatusForbidden, "sign-in", page{Title: "Sign in", Body: ownAddress(r)})
		return
	case err != nil:
		name, status, p.Title, p.Error = "failed", http.StatusBadGateway, "This page cannot be shown", explain(err)
	}
	p.CanSignIn, p.Separator = !signedIn, rd.separator
	writePage(w, r, status, name, p)
}

// reader reads the pages about a cluster.
type reader struct {
	cluster   Cluster
	query     url.Values // of the page's address
	separator string     // of the folders in the names of keys
}

const defaultSeparator = "/"

func newReader(c Cluster, query url.Values) *reader {
	r := &reader{cluster: c, query: query, separator: defaultSeparator}
	if query.Has("separator") {
		r.separator = query.Get("separator")
	}
	return r
}

// address returns the relative address of a page with parameters, which come in pairs of name and value. It leaves out empty ones.
func (r *reader) address(page string, pairs ...string) string {
	values := url.Values{}
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			values.Set(pairs[i], pairs[i+1])
		}
	}
	if r.separator != defaultSeparator {
		values.Set("separator", r.separator)
	}
	return strings.TrimSuffix(page+"?"+values.Encode(), "?")
}

// parents returns links to the folders of a key or prefix, from the outermost on.
func (r *reader) parents(name string) []link {
	all := []link{{Text: "All keys", Address: r.address("keys")}}
	for at := 0; r.separator != ""; {
		n := strings.Index(name[at:], r.separator)
		if n < 0 {
			break
		}
		end := at + n + len(r.separator)
		all = append(all, link{Text: name[at:end], Address: r.address("keys", "prefix", name[:end])})
		at = end
	}
	return all
}

// keysPage is the body of a page with entries.
type keysPage struct {
	Rows        []row
	Next        string // the address of the next page, empty after the last one
	Live        string // the address of the page with the changes of these keys
	Ranges      []link // what the user may read, if these are not all keys. Ranges that are no prefix have no address
	Count       string
	CountOthers string // the address of the page with the count
}

// row is an entry with its name relative to the folder, and its address.
type row struct {
	entry
	Name, Address string
}

func (r *reader) readKeys(ctx context.Context) (page, error) {
	prefix, from := r.query.Get("prefix"), r.query.Get("from")
	p := page{Title: "Keys", Prefix: prefix, Parents: r.parents(prefix), Command: r.cluster.Command("ctl get --prefix --keys-only --limit=100", prefix)}
	if prefix != "" {
		p.Title = prefix
	}
	t, entries, next, err := openTree(ctx, r.cluster.API(), prefix, from, r.separator)
	if err != nil {
		return p, err
	}
	body := keysPage{Live: r.address("live", "prefix", prefix), CountOthers: r.address("keys", "prefix", prefix, "count", "yes")}
	if next != "" {
		body.Next = r.address("keys", "prefix", prefix, "from", next)
	}
	folder := 0 // the length of the folder's name. The prefix may go on with the beginning of a key
	if at := strings.LastIndex(prefix, r.separator); at >= 0 && r.separator != "" {
		folder = at + len(r.separator)
	}
	for _, e := range entries {
		to := r.address("key", "key", e.Key)
		if e.IsFolder {
			to = r.address("keys", "prefix", e.Key)
		}
		body.Rows = append(body.Rows, row{e, e.Key[folder:], to})
	}
	if t.isLimited {
		body.Ranges = r.describeRanges(t.ranges)
	}
	if r.query.Has("count") {
		n, err := t.count(ctx, prefix)
		if err != nil {
			return p, err
		}
		body.Count = humanize.Comma(n)
	}
	p.Body = body
	return p, nil
}

// describeRanges returns what a user may read, with links to keys and prefixes.
func (r *reader) describeRanges(ranges []keyRange) []link {
	all := []link{}
	for _, one := range ranges {
		switch one {
		case keyRange{one.Start, one.Start + "\x00"}:
			all = append(all, link{Text: one.Start, Address: r.address("key", "key", one.Start)})
		case withPrefix(one.Start):
			all = append(all, link{Text: one.Start + "*", Address: r.address("keys", "prefix", one.Start)})
		default:
			all = append(all, link{Text: one.Start + " to " + cmp.Or(one.End, "the last key")})
		}
	}
	return all
}

// keyPage is the body of a page with a key.
type keyPage struct {
	Key           *mvccpb.KeyValue // nil if the key does not exist
	Revision      int64            // at which the key was read, 0 for now
	Remaining     string           // until the lease ends
	Value         shownValue
	IsSecret      bool
	Now, Versions string // addresses
	Edit          string // the address of the form that changes the value, empty if the console does not change it
	Longer        string // the address of the keys that begin with this name
}

func (r *reader) readKey(ctx context.Context) (page, error) {
	key := r.query.Get("key")
	revision, _ := strconv.ParseInt(r.query.Get("revision"), 10, 64) // 0 without a number
	get := "ctl get"
	if revision > 0 {
		get += fmt.Sprintf(" --rev=%d", revision)
	}
	p := page{Title: key, Prefix: key, Parents: r.parents(key), Command: r.cluster.Command(get, key)}
	res, err := r.cluster.API().Get(ctx, key, clientv3.WithRev(max(revision, 0)))
	if err != nil {
		return p, err
	}
	body := keyPage{
		Revision: revision, IsSecret: isSecret(key),
		Now: r.address("key", "key", key), Versions: r.address("versions", "key", key), Longer: r.address("keys", "prefix", key),
	}
	if len(res.Kvs) > 0 {
		body.Key = res.Kvs[0]
		if revision <= 0 && checkEditable(body.Key.Value) == nil {
			body.Edit = r.address("edit", "key", key)
		}
		body.Value = showValue(body.Key.Value, r.query.Get("as"))
		for i, view := range body.Value.Views {
			body.Value.Views[i].Address = r.address("key", "key", key, "revision", r.query.Get("revision"), "as", view.Text)
		}
		if body.Key.Lease != 0 && revision <= 0 {
			body.Remaining = r.readRemaining(ctx, clientv3.LeaseID(body.Key.Lease))
		}
	}
	p.Body = body
	return p, nil
}

// readRemaining returns the remaining time of a lease. The user may lack the permission to see it, because the lease has other keys.
func (r *reader) readRemaining(ctx context.Context, id clientv3.LeaseID) string {
	lease, err := r.cluster.API().TimeToLive(ctx, id)
	if err != nil {
		return "remaining time unknown: " + explain(err)
	}
	return describeRemaining(lease)
}

func describeRemaining(lease *clientv3.LeaseTimeToLiveResponse) string {
	if lease.TTL < 0 {
		return "ended"
	}
	return (time.Duration(lease.TTL) * time.Second).String() + " left of " + (time.Duration(lease.GrantedTTL) * time.Second).String()
}

// isSecret reports whether the values of a key are hidden until the user asks for them. Kubernetes stores its Secrets in such keys.
func isSecret(key string) bool { return strings.Contains(key, "/secrets/") }

// versionsPage is the body of a page with the versions of a key.
type versionsPage struct {
	*History
	Rows     []versionRow
	Now      string // the address of the key
	IsSecret bool
	HasUsers bool
}

// versionRow is a version with the address of its value.
type versionRow struct {
	Version
	Address string
	Restore string // the address of the form with this value, empty for the newest version
}

func (r *reader) readVersions(ctx context.Context) (page, error) {
	key := r.query.Get("key")
	p := page{Title: key, Prefix: key, Parents: r.parents(key), Command: r.cluster.Command("history --diff", key)}
	found, err := r.cluster.ListVersions(ctx, key)
	if err != nil {
		return p, err
	}
	body := versionsPage{History: found, Now: r.address("key", "key", key), IsSecret: isSecret(key)}
	for i, v := range found.Versions {
		restore := ""
		if revision := strconv.FormatInt(v.Revision, 10); i > 0 && !v.IsDeleted {
			restore = r.address("edit", "key", key, "revision", revision)
		}
		body.HasUsers = body.HasUsers || v.User != ""
		body.Rows = append(body.Rows, versionRow{v, r.address("key", "key", key, "revision", strconv.FormatInt(v.Revision, 10)), restore})
	}
	p.Body = body
	return p, nil
}
