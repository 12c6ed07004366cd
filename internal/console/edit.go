package console

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// editPage is the body of the pages that change a value: first the form with the value, and then the difference, with the button that writes.
type editPage struct {
	Address  string // of the form. It has the key, because browsers change line breaks and invalid UTF-8 in the fields of a form
	Value    string
	Revision int64    // of the version that the difference is shown to, 0 if the key does not exist
	Changes  []string // the lines that differ
	IsSame   bool
}

// maxEdit is the size of the largest value that can be changed, in bytes.
const maxEdit = 256 << 10

// checkEditable returns an error for values that a form would damage, and for objects of Kubernetes, which only its API server may write.
func checkEditable(value []byte) error {
	var object struct{ APIVersion, Kind string }
	switch {
	case len(value) > maxEdit:
		return fmt.Errorf("the console changes no value above %d bytes", maxEdit)
	case !telemetry.IsText(value) || bytes.ContainsRune(value, '\r'):
		return errors.New("the console does not change this value, because it is no plain text")
	case json.Unmarshal(value, &object) == nil && object.APIVersion != "" && object.Kind != "":
		return errors.New("the console does not change objects of Kubernetes; use kubectl")
	}
	return nil
}

// readCurrent returns the current version of a key that can be changed. If the key does not exist, the version is empty.
func (r *reader) readCurrent(ctx context.Context, key string) (*mvccpb.KeyValue, error) {
	res, err := r.cluster.API().Get(ctx, key)
	if err != nil || len(res.Kvs) == 0 {
		return &mvccpb.KeyValue{}, err
	}
	return res.Kvs[0], checkEditable(res.Kvs[0].Value)
}

// readEdit returns the form with the current value, or with that of an earlier revision.
func (r *reader) readEdit(ctx context.Context) (page, error) {
	key := r.query.Get("key")
	p := page{Title: key, Prefix: key, Parents: r.parents(key)}
	current, err := r.readCurrent(ctx, key)
	if err != nil {
		return p, err
	}
	value := current.Value
	if revision, _ := strconv.ParseInt(r.query.Get("revision"), 10, 64); revision > 0 {
		res, err := r.cluster.API().Get(ctx, key, clientv3.WithRev(revision))
		if err != nil {
			return p, err
		}
		if len(res.Kvs) == 0 {
			return p, fmt.Errorf("the key did not exist at revision %d", revision)
		}
		if value = res.Kvs[0].Value; checkEditable(value) != nil {
			return p, checkEditable(value)
		}
	}
	p.Body = editPage{Address: r.address("edit", "key", key), Value: string(value), Revision: current.ModRevision}
	return p, nil
}

// edit handles the two forms. The first one leads to the difference between the new value and the current one. The second one writes, but only if the
// current version is still the one of this difference. Otherwise the difference is shown again.
func (r *reader) edit(ctx context.Context) (p page, isWritten bool, err error) {
	key, value := r.query.Get("key"), strings.ReplaceAll(r.query.Get("value"), "\r\n", "\n") // browsers send all line breaks as \r\n
	p = page{Title: key, Prefix: key, Parents: r.parents(key)}
	shown, err := strconv.ParseInt(r.query.Get("revision"), 10, 64)
	if err != nil || key == "" || !r.query.Has("value") {
		return p, false, errors.New("the form is incomplete")
	}
	if err := checkEditable([]byte(value)); err != nil {
		return p, false, err
	}
	current, err := r.readCurrent(ctx, key)
	if err != nil {
		return p, false, err
	}
	if r.query.Has("write") && current.ModRevision == shown {
		options := []clientv3.OpOption{}
		if shown > 0 {
			options = append(options, clientv3.WithIgnoreLease()) // the key keeps its lease
		}
		res, err := r.cluster.API().Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", shown)).Then(clientv3.OpPut(key, value, options...)).Commit()
		if err != nil || res.Succeeded {
			return p, err == nil, err
		}
		if current, err = r.readCurrent(ctx, key); err != nil {
			return p, false, err
		}
	}
	isSame := current.ModRevision > 0 && value == string(current.Value) // also if the form is sent again because the response was lost
	if current.ModRevision != shown && !isSame {
		p.Error = "The key has changed meanwhile. Nothing was written. This is the difference to its new value."
	}
	p.Body = editPage{
		Address: r.address("edit", "key", key), Value: value, Revision: current.ModRevision, Changes: r.cluster.Compare(current.Value, []byte(value)),
		IsSame: isSame,
	}
	return p, false, nil
}

// serveEdit answers the forms that change a value. After a write, it leads to the versions of the key, where an earlier one can be restored.
func (s *Server) serveEdit(w http.ResponseWriter, r *http.Request, current *session) {
	c, signedIn, err := current.connection(s.Connect)
	if err == nil {
		err = r.ParseForm()
	}
	p, isWritten := page{}, false
	rd := newReader(c, r.Form)
	if err == nil {
		ctx, cancel := context.WithTimeout(r.Context(), pageTimeout)
		defer cancel()
		p, isWritten, err = rd.edit(ctx)
		p.User = c.API().Username
	}
	p.CanSignIn, p.Separator = !signedIn, rd.separator
	switch {
	case err != nil:
		p.Title, p.Error = "The change has failed", explain(err)
		if rd.query.Has("write") {
			p.Error += ". If the cluster has not answered, the value may have been written: see the versions of the key"
		}
		writePage(w, r, http.StatusBadGateway, "failed", p)
	case isWritten:
		redirect(w, rd.address("versions", "key", rd.query.Get("key")))
	default:
		writePage(w, r, http.StatusOK, "difference", p)
	}
}
