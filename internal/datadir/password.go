package datadir

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

const (
	// passwordFile holds a [PasswordRequest].
	passwordFile = "PASSWORD"

	// passwordFlags open that file. A symbolic link to any locked file would pass for a request.
	passwordFlags = os.O_RDWR | syscall.O_NOFOLLOW

	// maxPasswordFile limits how much of that file is read. Its two lines are much shorter.
	maxPasswordFile = 64 << 10
)

// PasswordRequest is an open file by which a command asks the running member to give root a new
// password. Its first line is the password's hash. The member appends a PasswordAnswer in JSON.
//
// A request is valid only while its command holds the lock of the file. Otherwise a file that a
// crash has left, or one in a copy of the directory, could bring an old password back at any time.
type PasswordRequest struct {
	// Hash is bcrypt's hash of the new password.
	Hash []byte

	fsys files.System
	path string
	file files.File
}

// PasswordAnswer is the result of a PasswordRequest.
type PasswordAnswer struct {
	// Member is the name of the member.
	Member string `json:"member"`

	// Error is empty if the password was changed.
	Error string `json:"error,omitempty"`
}

// SubmitPasswordRequest puts a request into the directory of a member. It fails if another request
// is valid. The caller must call Withdraw, also after the answer.
func SubmitPasswordRequest(fsys files.System, dir string, hash []byte) (*PasswordRequest, error) {
	path := filepath.Join(dir, passwordFile)
	switch isLocked, err := removeUnlessLocked(fsys, path); {
	case err != nil:
		return nil, err
	case isLocked:
		return nil, fmt.Errorf("another command is setting a password in %s; wait until it has finished", dir)
	}

	// The file is complete and locked before the member can see it.
	f, err := files.NewPendingFile(fsys, path+".tmp")
	if err != nil {
		return nil, err
	}
	if _, err = fmt.Fprintf(f, "%s\n", hash); err == nil {
		err = f.Publish(path)
	}
	if err != nil {
		return nil, errors.Join(err, f.Discard())
	}
	return &PasswordRequest{Hash: hash, fsys: fsys, path: path, file: f}, nil
}

// OpenPasswordRequest returns the valid request in the directory of a member, or nil if none waits
// for an answer. It removes a request that is not valid. The caller must call Answer.
func OpenPasswordRequest(fsys files.System, dir string) (*PasswordRequest, error) {
	path := filepath.Join(dir, passwordFile)
	if isLocked, err := removeUnlessLocked(fsys, path); !isLocked {
		return nil, err
	}
	f, err := fsys.OpenFile(path, passwordFlags, 0)
	if err != nil {
		return nil, ignoreWithdrawn(err)
	}

	hash, answer, err := readPasswordFile(f)
	if err != nil || len(answer) > 0 {
		return nil, errors.Join(err, f.Close())
	}
	return &PasswordRequest{Hash: hash, fsys: fsys, path: path, file: f}, nil
}

// Answer passes the result to the command, and closes the member's side of the request.
func (r *PasswordRequest) Answer(a PasswordAnswer) error {
	line, err := json.Marshal(a)
	if err == nil {
		_, err = r.file.WriteAt(append(line, '\n'), int64(len(r.Hash)+len("\n")))
	}
	return errors.Join(err, r.file.Close())
}

// ReadAnswer returns the member's answer, or nil if it is not complete yet.
func (r *PasswordRequest) ReadAnswer() (*PasswordAnswer, error) {
	_, line, err := readPasswordFile(r.file)
	if err != nil || !bytes.HasSuffix(line, []byte("\n")) {
		return nil, err
	}
	a := &PasswordAnswer{}
	if err := json.Unmarshal(line, a); err != nil {
		return nil, fmt.Errorf("read the answer in %s: %w", r.path, err)
	}
	return a, nil
}

// Withdraw ends the command's request. A member that has already opened it may still carry it out.
func (r *PasswordRequest) Withdraw() {
	// After an error the file stays without a lock, and the member removes it.
	_ = r.fsys.Remove(r.path)
	_ = r.file.Close()
}

func readPasswordFile(f files.File) (hash, answer []byte, err error) {
	content, err := io.ReadAll(io.NewSectionReader(f, 0, maxPasswordFile))
	hash, answer, _ = bytes.Cut(content, []byte("\n"))
	return hash, answer, err
}

// removeUnlessLocked reports whether a file exists and is locked. It removes a file without a lock.
func removeUnlessLocked(fsys files.System, path string) (isLocked bool, err error) {
	if !files.Exists(fsys, path) {
		return false, nil
	}
	f, err := fsys.Lock(path, passwordFlags, 0)
	switch {
	case errors.Is(err, files.ErrLocked):
		return true, nil
	case err != nil:
		return false, ignoreWithdrawn(err)
	}
	return false, errors.Join(ignoreWithdrawn(fsys.Remove(path)), f.Close())
}

// ignoreWithdrawn returns nil if err says that the file of a request has just been removed.
func ignoreWithdrawn(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}
