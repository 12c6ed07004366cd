package console

import (
	"bytes"
	"cmp"
	"context"
	"embed"
	"errors"
	"fmt"
	"html/template"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/folders"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
)

// page is the data of a template.
type page struct {
	Title, Error      string // in English; the templates translate them
	Name              string // of the key or prefix that the page is about
	ClusterName       string // for the pages that ask before a change
	Section           string // the page whose link is marked in the header
	OtherLanguage     link
	User              string
	CanSignIn         bool   // whether there is a link to sign in. Otherwise there is a button to sign out
	Prefix, Separator string // for the form that goes to a prefix
	Command           string // shows the same in a terminal
	WithoutPassword   string // Config.WithoutPassword, on the form to sign in
	Parents           []link
	IsStale           bool         // the cluster has not confirmed the data on the page
	SiteNotice        string       // says that the site accepts no writes, or only those of a drill
	IsTenant          bool         // the user is known to be no administrator, so the page has no links for those
	IsPosted          bool         // the page answers a form, so it may have a secret
	Unsent            *editPage    // the text of a form that has failed, which the user would otherwise lose
	Retry             *changesPage // the form that chooses another time after "What changed?" has failed
	Objects           *objectQuery // the form of the page "undelete", which also stays after an error
	IsReloading       bool         // the browser loads the page again and again
	Body              any
}

// link is a link to another page of the console.
type link struct {
	Text, Address string
	IsCurrent     bool
}

//go:embed *.html
var pagesHTML embed.FS

// loadTemplates returns the templates for each language. It parses them for the first page, so a
// member without a console spends no memory on them.
var loadTemplates = sync.OnceValue(func() map[language]*template.Template {
	all := map[language]*template.Template{}
	for _, l := range []language{english, chinese} {
		all[l] = template.Must(template.New("").Funcs(template.FuncMap{
			"t":        l.say,
			"reason":   l.sayReason,
			"language": func() language { return l },
			"size":     func(n int) string { return units.FormatBytes(int64(n)) },
			"size64":   units.FormatBytes,
			"count":    humanize.Comma,
			"percent":  formatPercent,
			"took":     func(d time.Duration) time.Duration { return d.Round(10 * time.Microsecond) },
			"lease":    func(id int64) string { return fmt.Sprintf("%016x", id) },
			"name":     formatName,
			"field":    quoteName,
			"ago":      func(t time.Time) string { return l.say("%s ago", l.formatAge(time.Since(t))) },
			"time":     when.Format,
			"written":  func(t time.Time) string { return l.formatWritten(t, time.Now()) },
		}).ParseFS(pagesHTML, "*.html"))
	}
	return all
})

// writePage writes a page with the template of that name, in the language of the request.
func writePage(w http.ResponseWriter, r *http.Request, status int, name string, p page) {
	l := chooseLanguage(r)
	p.OtherLanguage, p.IsPosted = l.linkOther(r), r.Method == http.MethodPost
	var b bytes.Buffer
	if err := loadTemplates()[l].ExecuteTemplate(&b, name, p); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	rememberLanguage(w, r)
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.WriteHeader(status)
	_, _ = w.Write(b.Bytes()) // it fails if the browser has left
}

// servePage reads the page of that name (see pageReaders) and sends it. If the cluster requires a
// login, servePage sends the form to sign in instead. After any other error, it sends a page with
// that error. The overview (firstPage) is an exception: if the session cannot connect, servePage
// tries to build that page from the status of the members.
func (s *Server) servePage(w http.ResponseWriter, r *http.Request, current *session, name string) {
	// rd is not nil even after an error, but it may then lack a connection.
	rd, signedIn, err := s.openReader(r, current)
	var p page
	read := func(ctx context.Context) (err error) {
		if needsConfirmation(name) && rd.isReached {
			rd.confirm(ctx)
		}
		p, err = rd.readPageOfSite(ctx, name)
		return err
	}

	// writeFailure builds the error page from p, so the fields of p are also set after an error.
	switch isConnected := err == nil; {
	case isConnected:
		err = s.call(r, current, rd, name, read)
		p.User, p.IsStale = rd.cluster.API().Username, rd.isStale
	case name == firstPage:
		// Connecting can fail because the cluster has no quorum, which a login needs. The overview
		// can then still ask each member for its status, without a login.
		p, err = s.surveyInstead(r.Context(), rd, err)
	}
	p.CanSignIn, p.Separator, p.ClusterName = !signedIn, rd.separator, s.ClusterName

	switch {
	case needsSignIn(err):
		s.writeSignIn(w, r, http.StatusForbidden, ownAddress(r), "")
	case err != nil:
		p.Title = "This page cannot be shown"
		writeFailure(w, r, p, err)
	default:
		writePage(w, r, http.StatusOK, name, p)
	}
}

// reader reads the pages about a cluster.
type reader struct {
	language
	cluster     Cluster
	query       url.Values // of the page's address and form
	separator   string     // of the folders in the names of keys
	isRevealed  bool       // the user has asked for secret values
	isPart      bool       // a script takes only a part of the page, which has no links to actions
	isReadOnly  bool       // the console or the site changes no values
	badNumber   error      // see number
	isStale     bool       // see staleKV
	isReached   bool       // there is a gRPC connection to a member
	role        site.Role  // as Cluster.Reach has returned it
	outage      *outageMemory
	uploads     *uploads
	liveViews   *liveViews
	undeletions *undeletions
	submissions *submissions
	owner       string // of the session
}

// partHeader marks the requests with which script.js loads a part of a page.
const partHeader = "Dolmen-Part"

// openReader returns the reader for a request, with the connection of its session. After an error,
// the reader can only make addresses and texts.
func (s *Server) openReader(r *http.Request, current *session) (rd *reader, signedIn bool, err error) {
	malformed := parseForm(r)
	c, signedIn, err := current.connection(s.Connect)
	rd = newReader(c, r.Form, chooseLanguage(r))
	rd.isReadOnly, rd.outage, rd.uploads, rd.liveViews = s.IsReadOnly, &current.outage, &s.uploads, &s.liveViews
	rd.undeletions, rd.owner, rd.isPart = &s.undeletions, current.owner, r.Header.Get(partHeader) != ""
	rd.submissions = &current.submissions
	// Only the body of a POST counts. So no address reveals a secret, whether it is shared,
	// bookmarked or linked from another site.
	rd.isRevealed = r.PostForm.Has("reveal")
	return rd, signedIn, cmp.Or(err, malformed)
}

// readPage returns the page of that name.
func (r *reader) readPage(ctx context.Context, name string) (page, error) {
	if err := r.expandKey(ctx); err != nil {
		return page{}, err
	}
	p, err := pageReaders[name](r, ctx)
	return p, cmp.Or(r.badNumber, err) // a malformed number comes first, because it may have caused err
}

// parseForm parses the address and the form of a request. Its error is a refusal.
func parseForm(r *http.Request) error {
	switch err := r.ParseForm(); {
	case errors.As(err, new(*http.MaxBytesError)):
		return requestError{http.StatusRequestEntityTooLarge, errors.New("the form is too large")}
	case err != nil:
		return requestError{
			http.StatusBadRequest, errors.New(chooseLanguage(r).say("the address or the form is malformed: %v", err)),
		}
	}
	unquoteFields(r.Form)
	return nil
}

const (
	defaultSeparator = "/"
	// maxSeparator is the length of the longest separator, in bytes.
	maxSeparator = 32
)

// newReader returns a reader for the parameters of a page. It bounds the separator, which all links
// of the page repeat.
func newReader(c Cluster, query url.Values, l language) *reader {
	r := &reader{language: l, cluster: c, query: query, separator: defaultSeparator, outage: &outageMemory{}}
	if query.Has("separator") && len(query.Get("separator")) <= maxSeparator {
		r.separator = query.Get("separator")
	}
	return r
}

// number returns a parameter of the page's address or form, 0 if it is missing. If it is malformed
// or negative, number returns 0 and sets badNumber, which servePage shows instead of the page. A
// caller that writes must check badNumber before.
func (r *reader) number(name string) int64 {
	n, err := strconv.ParseInt(cmp.Or(r.query.Get(name), "0"), 10, 64)
	if err != nil || n < 0 {
		r.badNumber = requestError{
			http.StatusBadRequest, errors.New(r.say("the parameter %s must be a whole number from 0 to 2^63-1", name)),
		}
		return 0
	}
	return n
}

// provisionalTime is how long the time of a write can still move. Members sample their revision
// once a second.
const provisionalTime = 2 * time.Second

// formatWritten returns the time of a revision in whole seconds, as "dolmen history" does.
func (l language) formatWritten(t, now time.Time) string {
	if now.Sub(t).Abs() < provisionalTime {
		return l.say("just now")
	}
	return when.Format(past.NextSecond(t))
}

// formatNumber returns a number as a parameter of an address. It is empty for 0.
func formatNumber(n int64) string {
	if n == 0 {
		return ""
	}
	return strconv.FormatInt(n, 10)
}

// newKeyPage returns a page about a key or a prefix, without its body.
func (r *reader) newKeyPage(name, command string) page {
	return page{
		Name:    name,
		Section: "keys",
		Prefix:  name[:min(len(name), maxWholeKey)],
		Parents: r.parents(name),
		Command: command,
	}
}

// address returns the relative address of a page with parameters, which come in pairs of name and
// value. It leaves out those with an empty value, and abbreviates a long key (see expandKey). It
// adds the separator of folders, unless that is the default.
func (r *reader) address(page string, pairs ...string) string {
	values := url.Values{}
	for i := 0; i < len(pairs); i += 2 {
		if name, value := pairs[i], pairs[i+1]; value != "" {
			values.Set(name, value)
		}
	}
	if beginning, sum := abbreviateKey(values.Get("key")); sum != "" {
		values.Set("key", beginning)
		values.Set("sum", sum)
	}
	if r.separator != defaultSeparator {
		values.Set("separator", r.separator)
	}
	return strings.TrimSuffix(page+"?"+values.Encode(), "?")
}

// A page links up to maxParents folders of a name, within its first maxWholeKey bytes. Each link
// repeats the folders before it, so the size of all links is quadratic.
const maxParents = 32

// parents returns links to the folders of a key or prefix, from the outermost on.
func (r *reader) parents(name string) []link {
	all := []link{{Text: r.say("All keys"), Address: r.address("keys")}}
	name = name[:min(len(name), maxWholeKey)]
	for at := 0; r.separator != "" && len(all) <= maxParents; {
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

// describeLimits returns the ranges that the user may read, nil if the tree has all requested keys.
func (r *reader) describeLimits(t *tree) (all []link) {
	if !t.isLimited {
		return nil
	}
	for _, one := range t.Ranges {
		all = append(all, r.describeRange(one))
	}
	if all == nil {
		return []link{{Text: r.say("no keys")}}
	}
	return all
}

// describeRange returns the name of a range. Keys and prefixes have an address.
func (r *reader) describeRange(keys folders.Range) link {
	start := quoteName(keys.Start)
	switch {
	case keys.Start <= folders.FirstKey && keys.End == "":
		return link{Text: r.say("all keys"), Address: r.address("keys")}
	case keys.End == keys.Start+"\x00":
		return link{Text: start, Address: r.address("key", "key", keys.Start)}
	case keys == folders.WithPrefix(keys.Start):
		return link{Text: start + "*", Address: r.address("keys", "prefix", keys.Start)}
	case keys.End == "":
		return link{Text: r.say("%s to the last key", start)}
	}
	return link{Text: r.say("%s to %s", start, quoteName(keys.End))}
}
