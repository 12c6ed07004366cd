package console

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/transfer"
)

// exportPage is the body of the preview of an export.
type exportPage struct {
	Keys, Bytes int64 // of the keys that are exported in any case

	// Leased counts the keys with a lease, and Secrets those with a secret value. A key can count
	// in both. These keys are exported only on request.
	Leased, Secrets int64

	Submit, Cancel string
}

// readExport returns the preview of an export: a page that counts the keys with the prefix in the
// query. The form on the page carries the revision of the count, so that serveExport sends the keys
// of that revision.
//
// After an error, the page serves only as the frame for the error message. Its counts and its form
// are then not valid.
func (r *reader) readExport(ctx context.Context) (page, error) {
	s := selection{Name: r.query.Get("prefix")}
	p := r.newKeyPage(s.Name, r.commandOf(s, "export"))
	p.Title = "Export"
	body := exportPage{Cancel: r.showAddress(s)}

	// To count the keys, run an export whose filter sees each key and omits it. Keys with a lease
	// or a secret value are exported only on request, so body.Keys and body.Bytes exclude them.
	countAndOmit := func(kv *mvccpb.KeyValue) bool {
		isSecret := r.inspect(string(kv.Key), kv.Value).IsSecret
		if kv.Lease != 0 {
			body.Leased++
		}
		if isSecret {
			body.Secrets++
		} else if kv.Lease == 0 {
			body.Keys, body.Bytes = body.Keys+1, body.Bytes+int64(len(kv.Key)+len(kv.Value))
		}
		return true
	}
	counted, err := transfer.Export{Client: r.bulkClient(), Keys: s.keys(), Leased: true, Omit: countAndOmit}.
		Write(ctx, io.Discard)
	body.Submit = r.addressOf(s, "export", "preview", formatNumber(counted.Revision))
	p.Body = body
	return p, err
}

// serveExport sends the export file, at the revision of its preview (see readExport). The file has
// keys with a lease or a secret value only if the form asks for them.
func (s *Server) serveExport(w http.ResponseWriter, r *http.Request, current *session, name string) {
	r.Body = http.MaxBytesReader(w, r.Body, maxSmallForm)
	s.serveForm(w, r, current, name, func(rd *reader, ctx context.Context) (string, error) {
		preview, err := rd.previewed()
		if err != nil {
			return "", err
		}
		prefix := rd.query.Get("prefix")
		file := &download{ResponseWriter: w, name: nameExport(prefix, preview)}
		_, err = transfer.Export{
			Client: rd.bulkClient(), Keys: revert.WithPrefix(prefix), Revision: preview, Leased: rd.isOn("leased"),
			Omit: func(kv *mvccpb.KeyValue) bool { return rd.isHidden(rd.inspect(string(kv.Key), kv.Value)) },
		}.Write(ctx, file)
		if err != nil && file.hasBegun {
			panic(http.ErrAbortHandler) // so that the browser marks the download as failed
		}
		return "", err // no address to redirect to, because the response is the file itself
	})
}

var notInFileName = regexp.MustCompile(`[^A-Za-z0-9]+`)

// nameExport returns the name of the file with the keys of a prefix at a revision.
func nameExport(prefix string, revision int64) string {
	const maxName = 100
	name := strings.Trim(notInFileName.ReplaceAllString(prefix[:min(len(prefix), maxName)], "-"), "-")
	return fmt.Sprintf("%s-%d.json", cmp.Or(name, "keys"), revision)
}

// download is a response that the browser saves as a file. Until the first write, the response can
// still become a page.
type download struct {
	http.ResponseWriter
	name     string
	hasBegun bool
}

// Write implements io.Writer.
func (d *download) Write(data []byte) (int, error) {
	if !d.hasBegun {
		d.hasBegun = true
		d.Header().Set("Content-Type", "application/json")
		d.Header().Set("Content-Disposition", `attachment; filename="`+d.name+`"`)
	}
	// A browser that reads nothing must not keep its turn.
	control := http.NewResponseController(d.ResponseWriter)
	setWriteDeadline(control, time.Now().Add(writeTimeout))
	defer setWriteDeadline(control, time.Time{})
	return d.ResponseWriter.Write(data)
}

// A console keeps maxUploads files of up to maxUpload bytes in memory, from their upload to their
// import.
const maxUploads, maxUpload = 4, 16 << 20

// uploadTimeout is enough for maxUpload bytes at 1 Mbit/s.
const uploadTimeout = 3 * time.Minute

// upload is a file to import.
type upload struct {
	id, name string
	data     []byte
	owner    string  // of the session
	cluster  Cluster // only this connection reads the file, so signing out ends the access to it
}

// uploads are the files that wait for their import. The zero value has none.
type uploads struct {
	mu  sync.Mutex
	all []*upload // the oldest first
	// receiving has a turn for each file that is being received, which may take maxUpload bytes.
	receiving turns
}

// receive reads the file that the request uploads. It refuses the request if the owner gets no
// turn.
func (us *uploads) receive(w http.ResponseWriter, r *http.Request, owner string) (*upload, error) {
	if !us.receiving.tryAcquire(owner) {
		return nil, requestError{
			http.StatusTooManyRequests, errors.New("the console is receiving other files; try again in a minute"),
		}
	}
	defer us.receiving.release(owner)

	// Setting the deadline fails on a member's HTTP/2, which has no deadlines. That is acceptable,
	// because a browser that stalls there blocks only a turn of its user.
	_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(uploadTimeout))
	u, err := readUpload(r)
	switch {
	case errors.As(err, new(*http.MaxBytesError)):
		return nil, requestError{
			http.StatusRequestEntityTooLarge, errors.New("the file is larger than 16 MiB; use dolmen import"),
		}
	case err != nil:
		return nil, errIncompleteForm
	}
	return u, nil
}

// add keeps a file for idleTimeout. It replaces the last file of the same connection. If there are
// too many files, the user with the most loses the oldest one.
func (us *uploads) add(u *upload) {
	us.remove(func(old *upload) bool { return old.cluster == u.cluster })
	id := u.id // the timer must not retain the data
	time.AfterFunc(idleTimeout, func() { us.remove(func(old *upload) bool { return old.id == id }) })

	us.mu.Lock()
	defer us.mu.Unlock()
	us.all = append(us.all, u)
	if len(us.all) > maxUploads {
		at := chooseEvicted(us.all, func(u *upload) string { return u.owner })
		us.all = slices.Delete(us.all, at, at+1)
	}
}

func (us *uploads) remove(matches func(*upload) bool) {
	us.mu.Lock()
	defer us.mu.Unlock()
	us.all = slices.DeleteFunc(us.all, matches)
}

// find returns a file that was uploaded with a connection.
func (us *uploads) find(c Cluster, id string) (*upload, error) {
	us.mu.Lock()
	defer us.mu.Unlock()
	for _, u := range us.all {
		if u.cluster == c && u.id == id {
			return u, nil
		}
	}
	return nil, requestError{http.StatusGone, errors.New("the console no longer has the file; choose it again")}
}

// serveUpload receives a file to import and keeps it in memory. It redirects the browser to the
// preview of the import.
func (s *Server) serveUpload(w http.ResponseWriter, r *http.Request, current *session, name string) {
	r.Body = http.MaxBytesReader(w, r.Body, maxUpload)
	s.serveForm(w, r, current, name, func(rd *reader, ctx context.Context) (string, error) {
		// The file stays in memory, so only a user that may read keys in the folder can upload one.
		prefix := rd.query.Get("prefix")
		if err := rd.checkReadable(ctx, prefix); err != nil {
			return "", err
		}

		u, err := s.uploads.receive(w, r, current.owner)
		if err != nil {
			return "", err
		}
		u.id, u.owner, u.cluster = rand.Text(), current.owner, rd.cluster
		s.uploads.add(u)
		return rd.address("import", "prefix", prefix, "file", u.id), nil
	})
}

// readUpload reads the first field of a multipart form.
func readUpload(r *http.Request) (*upload, error) {
	parts, err := r.MultipartReader()
	if err != nil {
		return nil, err
	}
	part, err := parts.NextPart()
	if err != nil {
		return nil, err
	}
	data, err := io.ReadAll(part)
	return &upload{name: part.FileName(), data: data}, err
}

// importPage is the body of the form for a file, and of the preview of its import.
type importPage struct {
	*plan          // nil before a file is chosen
	Upload  string // the address of the form
	File    string // its name
	Preview transfer.Preview
	Move    moveForm
}

// moveForm is the form of a preview that replaces the prefix From of the file's keys by To. To
// becomes the folder of the page.
type moveForm struct {
	From, To string
	Kept     map[string]string // the other parameters of the preview
}

// importedPrefix returns the prefix of the file's keys that are imported into the page's folder.
// The parameter "move" is needed because an address drops an empty "from", which means all keys.
func (r *reader) importedPrefix() string {
	if r.isOn("move") {
		return r.query.Get("from")
	}
	return r.query.Get("prefix")
}

// explainDenial translates the error about a key of the file that the user may not read or write.
// It returns other errors unchanged.
func (r *reader) explainDenial(err error) error {
	var denied *transfer.DeniedError
	if !errors.As(err, &denied) {
		return err
	}
	key := fmt.Sprintf("%.200q", denied.Key)
	text := r.say("you may not read the key %s in line %d of the file", key, denied.Line)
	if denied.IsWrite {
		text = r.say("you may not write the key %s in line %d of the file", key, denied.Line)
	}
	return requestError{http.StatusForbidden, errors.New(text)}
}

// importWriter is an import whose Write names a denied key in the language of the page.
type importWriter struct {
	*transfer.Import
	reader *reader
}

// Write implements bulkWriter.
func (w importWriter) Write(ctx context.Context, onSkip func(revert.Step)) (revert.Result, error) {
	result, err := w.Import.Write(ctx, onSkip)
	return result, w.reader.explainDenial(err)
}

// IsPreview reports whether a file was chosen.
func (p *importPage) IsPreview() bool { return p.plan != nil }

// planImport compares an uploaded file with the cluster at a revision, and calls fn for each key
// that the import would write or has to skip. Revision 0 means the current one. The query gives the
// prefix and the options. The caller must close the import, also after an error.
func (r *reader) planImport(
	ctx context.Context, file *upload, revision int64, fn func(revert.Step) error,
) (*transfer.Import, transfer.Preview, error) {
	i := &transfer.Import{
		Client: r.bulkClient(), Prefix: r.importedPrefix(), NewPrefix: new(r.query.Get("prefix")), Revision: revision,
		Overwrite: r.isOn("overwrite"), Leased: r.isOn("leased"), WithoutLease: r.isOn("unleased"),
	}

	// A value that is not an object of Kubernetes must neither replace such an object nor be
	// created in a folder of Kubernetes. The guard makes the import skip these keys. i.Refuse
	// cannot return an error, so guard.err keeps the error of a failed check.
	guard := registryGuard{reader: r, isRegistry: map[string]bool{}}
	i.Refuse = func(c revert.Change) string { return guard.findReason(ctx, c) }

	found, err := i.Steps(ctx, bytes.NewReader(file.data), fn)
	if malformed := new(transfer.FileError); errors.As(err, &malformed) {
		err = requestError{http.StatusBadRequest, errors.New(r.say("the file cannot be read: %v", malformed))}
	}
	return i, found, cmp.Or(r.explainDenial(err), guard.err)
}

// readImport returns the import page. At first the page has only a form to upload a file. Once the
// query names an uploaded file, the page also previews what its import would write and skip.
//
// After an error, the page is incomplete, and serves as the frame for the error message.
func (r *reader) readImport(ctx context.Context) (page, error) {
	s := selection{Name: r.query.Get("prefix")}
	p := r.newKeyPage(s.Name, "")
	p.Title = "Import"
	body := &importPage{Upload: r.addressOf(s, "upload")}
	p.Body = body

	// The form reads no keys, so without checkReadable it would not ask a browser to sign in. If
	// the check passes and no file is uploaded yet, the page is complete.
	if err := r.checkReadable(ctx, s.Name); err != nil || !r.query.Has("file") {
		return p, err
	}

	file, err := r.uploads.find(r.cluster, r.query.Get("file"))
	if err != nil {
		return p, err
	}

	if !r.isOn("move") {
		r.query.Set("from", transfer.ChoosePrefix(bytes.NewReader(file.data), s.Name))
		r.query.Set("move", "yes")
	}

	// The page shows the command line that does the same import.
	command := "import" + r.leaseFlags()
	from := r.importedPrefix()
	if from != "" {
		command += " --prefix=" + r.cluster.Quote(from)
	}
	if from != s.Name {
		command += " --to-prefix=" + r.cluster.Quote(s.Name)
	}
	if r.isOn("overwrite") {
		command += " --overwrite"
	}
	p.Command = r.cluster.Command(command, file.name)

	// Compare the file with the current keys. i.Revision is then the revision of this preview,
	// which the submit address below passes on to importFile.
	body.plan, body.File = &plan{Cancel: r.showAddress(s)}, file.name
	addToPreview := func(step revert.Step) error { return r.addStep(body.plan, step) }
	i, found, err := r.planImport(ctx, file, latestRevision, addToPreview)
	defer discard(i)
	if err != nil {
		return p, err
	}
	body.Preview = found
	body.Move = moveForm{From: from, To: s.Name, Kept: map[string]string{"move": "yes", "separator": r.separator}}
	for _, name := range []string{"file", "overwrite", "leased", "unleased"} {
		body.Move.Kept[name] = r.query.Get(name)
	}

	// An option is shown if keys are skipped without it, or if it is on and can be switched off.
	if body.skips[transfer.Exists] || r.isOn("overwrite") {
		body.Options = append(body.Options,
			r.newOption("import", "overwrite", r.say("Overwrite keys that have another value.")))
	}
	r.offerLeaseOptions(body.plan, "import")
	if body.Writes > 0 {
		body.Button = r.say("Import keys: %d", body.Writes)
		body.Submit = r.addressOf(s, "import", "file", file.id, "preview", formatNumber(i.Revision),
			"overwrite", r.query.Get("overwrite"), "leased", r.query.Get("leased"), "unleased", r.query.Get("unleased"),
			"move", r.query.Get("move"), "from", r.query.Get("from"))
	}
	return p, nil
}

// importFile writes the keys that readImport has shown, except those that have changed since. It
// returns the address of the page with the result.
func (r *reader) importFile(ctx context.Context) (string, error) {
	previewRevision, err := r.previewed()
	if err == nil {
		// With this check, a browser that has signed out is asked to sign in. Otherwise it would
		// only learn that the file is gone.
		err = r.checkReadable(ctx, r.query.Get("prefix"))
	}
	if err != nil {
		return "", err
	}
	file, err := r.uploads.find(r.cluster, r.query.Get("file"))
	if err != nil {
		return "", err
	}

	// The preview was not kept, so compare the file with the keys again, at the same revision.
	// Nothing is shown this time. The callback only counts the keys, and fails if the import
	// exceeds the limits of a plan.
	refuseTooMany := new(plan).count
	i, found, err := r.planImport(ctx, file, previewRevision, refuseTooMany)
	defer discard(i)
	if err != nil {
		return "", err
	}

	// found.Prefix is the longest prefix of all keys to write, so the result page and its undo
	// cover as few other keys as possible.
	address, err := r.writePlan(ctx, importWriter{i, r}, selection{Name: found.Prefix})
	if err == nil && found.Lowered > 0 {
		address += "&lowered=" + formatNumber(int64(found.Lowered))
	}
	return address, err
}
