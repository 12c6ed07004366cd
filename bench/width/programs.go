package main

import (
	"bufio"
	"bytes"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
)

const snapshotFile = "snapshot.db"

// dolmen runs a command of Dolmen, and discards what it prints.
func dolmen(args ...string) action {
	return func(s *subject) error { return s.run(s.ctl, args...) }
}

func (s *subject) run(program string, args ...string) error {
	var problems bytes.Buffer
	cmd := s.command(program, args...)
	cmd.Stderr = &problems
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("%v: %w: %s", cmd, err, &problems)
	}
	return nil
}

// ctl runs etcdctl for etcd, and "dolmen ctl" for Dolmen.
func ctl(args ...string) action {
	return func(s *subject) error {
		if s.name == ours {
			return dolmen(append([]string{"ctl"}, args...)...)(s)
		}
		return dolmen(args...)(s)
	}
}

func saveSnapshot(s *subject) error { return ctl("snapshot", "save", snapshotFile)(s) }

const restoredDir = "restored"

func removeRestored(s *subject) error { return os.RemoveAll(s.dir + "/" + restoredDir) }

func restoreSnapshot(s *subject) error {
	return s.run(s.utl, "snapshot", "restore", snapshotFile, "--data-dir="+restoredDir)
}

const (
	exportFile = "export.json"
	strayKey   = prefix + "stray"
)

// exportAndAddKey exports the store's keys once, and adds a key that the file lacks.
func exportAndAddKey(s *subject) error {
	if _, err := os.Stat(filepath.Join(s.dir, exportFile)); err != nil {
		if err := dolmen("export", "--prefix", prefix, "-o", exportFile)(s); err != nil {
			return err
		}
	}
	return errorOf(s.client.Put(s.ctx, strayKey, ""))
}

// pruneByHand does the least that an import must: it reads all keys, and deletes the stray one.
func pruneByHand(s *subject) error {
	if err := ctl("get", "--prefix", prefix)(s); err != nil {
		return err
	}
	return errorOf(s.client.Delete(s.ctx, strayKey))
}

func proxy(args ...string) action {
	return func(s *subject) error { return s.startProxy(args...) }
}

// httpClient keeps a connection for each caller.
var httpClient = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: many}}

// send sends a POST, or a GET if the body is empty, and passes the response's body to read.
func (s *subject) send(path, body string, read func(io.Reader) error) error {
	method := http.MethodPost
	if body == "" {
		method = http.MethodGet
	}
	url := "http://" + s.server.Address() + path
	request, err := http.NewRequestWithContext(s.ctx, method, url, strings.NewReader(body))
	if err != nil {
		return err
	}
	response, err := httpClient.Do(request)
	if err != nil {
		return err
	}
	if response.StatusCode != http.StatusOK {
		return errors.Join(fmt.Errorf("%s: %s", path, response.Status), response.Body.Close())
	}
	return errors.Join(read(response.Body), response.Body.Close())
}

func fetch(path, body string) action {
	return func(s *subject) error {
		return s.send(path, body, func(r io.Reader) error { return errorOf(io.Copy(io.Discard, r)) })
	}
}

// anyKey stands for a key in the body of a post.
const anyKey = "<key>"

// post is fetch with the store's next key in the place of anyKey.
func post(path, body string) action {
	return func(s *subject) error { return fetch(path, strings.Replace(body, anyKey, jsonKey(s.nextKey()), 1))(s) }
}

func catchUpByJSON(keys string) action {
	return func(s *subject) error {
		request := fmt.Sprintf(`{"create_request":{"start_revision":%d,%s}}`, s.catchUpFrom(), keys)
		last := fmt.Appendf(nil, `"mod_revision":"%d"`, s.filledAt)
		return s.send("/v3/watch", request, func(r io.Reader) error {
			for lines := bufio.NewReader(r); ; {
				if line, err := lines.ReadBytes('\n'); err != nil || bytes.Contains(line, last) {
					return err
				}
			}
		})
	}
}

func jsonKey(key string) string { return `"key":` + jsonBytes(key) }

func jsonBytes(text string) string {
	return `"` + base64.StdEncoding.EncodeToString([]byte(text)) + `"`
}
