package peers

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"sync"
	"time"

	"go.etcd.io/etcd/server/v3/etcdserver/api/rafthttp"

	"github.com/dolmen-io/dolmen/internal/member/forwarding"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// A member polls the progress of its contacts each second. The answer also has the time, and
// digests of the documents that rarely change. So no further poll is needed, and a document is
// fetched only after a change. etcd and Dolmen up to 1.2 send neither, and are polled for each.
const (
	// progressPath is the path at which a member reports its forwarding.Progress.
	progressPath = "/dolmen/progress"

	// settingsPath is the path at which a member reports the settings that the members share.
	settingsPath = "/dolmen/settings"

	// learnersPath is the path at which a voter tells a learner about the other learners.
	learnersPath = "/dolmen/learners"

	// recentAge is the age up to which an answer stands in for a new one: two intervals.
	recentAge = 2 * time.Second

	// maxClockStep is the largest step of this machine's clock that leaves an answer recent.
	maxClockStep = 100 * time.Millisecond
)

// Digests has the result of Digest for each document of a member.
type Digests struct {
	Settings string `json:"settings_digest,omitempty"`
	Learners string `json:"learners_digest,omitempty"`
}

// Digest returns a short text that changes whenever a document's JSON does.
func Digest(document any) string {
	text, _ := json.Marshal(document) // its handler reports that it cannot be encoded
	return digestOf(text)
}

func digestOf(text []byte) string {
	sum := sha256.Sum256(bytes.TrimSpace(text))
	return fmt.Sprintf("%x", sum[:12])
}

// progressAnswer is the body of a response at progressPath.
type progressAnswer struct {
	forwarding.Progress
	Digests
	Now time.Time `json:"now,omitzero"`
}

// progressSample is an answer with the time of its request.
type progressSample struct {
	progressAnswer
	asked time.Time
	took  time.Duration
}

// isRecent reports whether the sample may stand in for a new one. The wall clock counts too,
// because the monotonic one stops while a machine is suspended.
func (s *progressSample) isRecent(now time.Time) bool {
	age, wallAge := now.Sub(s.asked), now.Round(0).Sub(s.asked.Round(0))
	return age < recentAge && (wallAge-age).Abs() < maxClockStep
}

// answerCache has the last answers of other members. It is safe for concurrent use. A nil
// *answerCache keeps nothing.
type answerCache struct {
	mu      sync.Mutex
	members map[uint64]cachedAnswers
	pruned  time.Time
}

// cachedAnswers has the last answers of one member.
type cachedAnswers struct {
	sample    progressSample    // zero after a failure
	documents map[string][]byte // by path; a stored map never changes
	changed   time.Time
}

func (c *answerCache) load(id uint64) cachedAnswers {
	if c == nil {
		return cachedAnswers{}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.members[id]
}

// update changes the answers of a member. It also discards those of former contacts.
func (c *answerCache) update(id uint64, change func(*cachedAnswers)) {
	if c == nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()

	now, answers := time.Now(), c.members[id]
	change(&answers)
	answers.changed = now
	c.members[id] = answers

	if now.Sub(c.pruned) > pollIdleTimeout {
		c.pruned = now
		maps.DeleteFunc(c.members, func(_ uint64, a cachedAnswers) bool { return now.Sub(a.changed) > pollIdleTimeout })
	}
}

// Progress asks another member whether it can execute forwarded calls. The result is zero for
// members of etcd and of older versions.
func (c *Client) Progress(ctx context.Context, m membership.Member) (forwarding.Progress, error) {
	s, err := c.pollProgress(ctx, m)
	return s.Progress, err
}

func (c *Client) pollProgress(ctx context.Context, m membership.Member) (progressSample, error) {
	s := progressSample{asked: time.Now()}
	err := c.askOptional(ctx, m, poll(progressPath), &s.progressAnswer)
	s.took = time.Since(s.asked)
	if err != nil {
		s = progressSample{}
	}
	c.answers.update(m.ID, func(a *cachedAnswers) { a.sample = s })
	return s, err
}

// recentProgress returns the last sample of a member if it is recent, and otherwise a new one.
func (c *Client) recentProgress(ctx context.Context, m membership.Member) (progressSample, error) {
	if s := c.answers.load(m.ID).sample; s.isRecent(time.Now()) {
		return s, nil
	}
	return c.pollProgress(ctx, m)
}

// Settings decodes the settings that another member shares from JSON into settings. They may be as
// old as recentAge. Members of etcd and of older versions report none, and settings then stays
// unchanged.
func (c *Client) Settings(ctx context.Context, m membership.Member, settings any) error {
	s, err := c.recentProgress(ctx, m)
	switch {
	case err != nil:
		return err
	case s.Settings == "":
		return c.PresentSettings(ctx, m, settings)
	}
	return c.readDocument(ctx, m, settingsPath, s.Settings, settings)
}

// PresentSettings is Settings, but always asks the member.
func (c *Client) PresentSettings(ctx context.Context, m membership.Member, settings any) error {
	return c.askOptional(ctx, m, poll(settingsPath), settings)
}

// Learners decodes a voter's report about the learners from JSON into report. It may be as old as
// recentAge. isReported is false for etcd, and for Dolmen up to 1.2.
func (c *Client) Learners(ctx context.Context, voter membership.Member, report any) (isReported bool, err error) {
	s, err := c.recentProgress(ctx, voter)
	if err != nil || s.Learners == "" {
		return false, err
	}
	return true, c.readDocument(ctx, voter, learnersPath, s.Learners, report)
}

// readDocument decodes a member's document from JSON. It makes a request only if the last copy has
// another digest.
func (c *Client) readDocument(ctx context.Context, m membership.Member, path, digest string, into any) error {
	text := c.answers.load(m.ID).documents[path]
	if digestOf(text) != digest {
		r, err := c.ask(ctx, m.PeerURLs, get(path))
		if err != nil {
			return err
		}
		if r.status != http.StatusOK {
			return r.statusError()
		}

		text = r.body
		c.answers.update(m.ID, func(a *cachedAnswers) {
			documents := map[string][]byte{}
			maps.Copy(documents, a.documents)
			documents[path] = text
			a.documents = documents
		})
	}

	if err := json.Unmarshal(text, into); err != nil {
		return fmt.Errorf("read the answer to %s: %w", path, err)
	}
	return nil
}

// ClockDifference returns by how much the clock of another member is ahead of the clock of this
// machine. It assumes that the member has read its clock halfway between request and response, so
// the result can be wrong by up to margin.
func (c *Client) ClockDifference(ctx context.Context, m membership.Member) (ahead, margin time.Duration, err error) {
	s, err := c.recentProgress(ctx, m)
	if err == nil && s.Now.IsZero() {
		s, err = c.probeClock(ctx, m)
	}
	if err != nil {
		return 0, 0, err
	}
	margin = s.took / 2
	return s.Now.Sub(s.asked.Add(margin)), margin, nil
}

// probeClock returns a sample with only the time. Members of etcd answer too, because rafthttp has
// this request to measure delays.
func (c *Client) probeClock(ctx context.Context, m membership.Member) (progressSample, error) {
	s := progressSample{asked: time.Now()}
	r, err := c.ask(ctx, m.PeerURLs, poll(rafthttp.ProbingPrefix))
	if err != nil {
		return s, err
	}
	if r.status != http.StatusOK {
		return s, r.statusError()
	}
	s.took = time.Since(s.asked)

	var probe struct{ Now time.Time }
	if err := json.Unmarshal(r.body, &probe); err != nil || probe.Now.IsZero() {
		return s, fmt.Errorf("the member tells no time: %.80q", r.body)
	}
	s.Now = probe.Now
	return s, nil
}
