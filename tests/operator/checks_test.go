//go:build outages

package operator

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// statusPatience is how long `dolmen status` may disagree with the clients. A mishap takes effect
// at different times for the two, for example during an election.
const statusPatience = 15 * time.Second

// problem is a problem in the JSON of `dolmen status`.
type problem struct {
	Problem, Severity, Member string
	Sentence, Advice, Command string
}

// report is the result of `dolmen status`.
type report struct {
	// problems has no notes.
	problems  []problem
	mayStop   []string // the names of members
	tolerance int      // the number of voters that may fail
	failed    bool     // the exit status was not 0
	output    string
}

func (r report) String() string {
	text := "(exit status 0)\n"
	if r.failed {
		text = "(it has failed)\n"
	}
	for _, p := range r.problems {
		text += fmt.Sprintf("%s: %s. %s: %s\n", p.Problem, p.Sentence, p.Advice, p.Command)
	}
	if len(r.problems) == 0 && r.failed {
		text += r.output
	}
	return text
}

// about returns the problems that name a member.
func (r report) about(m *machine) []problem {
	return slices.DeleteFunc(slices.Clone(r.problems), func(p problem) bool { return p.Member != m.memberName() })
}

// find returns the problem with a key, or nil.
func (r report) find(key string) *problem {
	if i := slices.IndexFunc(r.problems, func(p problem) bool { return p.Problem == key }); i >= 0 {
		return &r.problems[i]
	}
	return nil
}

// explains reports whether a problem accounts for failed requests at a member.
func (r report) explains(m *machine) bool {
	silent := slices.ContainsFunc(r.problems, func(p problem) bool {
		return p.Problem == "no-answer" && strings.Contains(p.Sentence, "//"+m.Address+":")
	})
	return r.failed && (len(r.about(m)) > 0 || silent || r.find("quorum-lost") != nil || r.find("nospace") != nil)
}

// contact returns the member on whose machine the operator works: one without trouble if possible.
func (o *operator) contact() *machine {
	return o.members[max(0, slices.IndexFunc(o.members, func(m *machine) bool { return m.trouble == nil }))]
}

// statusCommand returns the call of `dolmen status`. One endpoint must be enough, unless all
// members are in trouble.
func (o *operator) statusCommand() string {
	if o.contact().trouble != nil {
		return o.statusCommandFor(o.members)
	}
	return o.statusCommandFor([]*machine{o.contact()})
}

func (o *operator) statusCommandFor(asked []*machine) string {
	return "dolmen status --json --endpoints=" + strings.Join(o.listURLs(asked), ",")
}

// status runs `dolmen status` on the contact's machine.
func (o *operator) status() report {
	return parseReport(o.contact().Peek(o.statusCommand()))
}

func parseReport(job *site.Job) report {
	r := report{failed: job.Wait() != nil, output: job.Output()}
	var page struct {
		Problems  []problem
		Tolerance struct {
			Failures int
			MayStop  []string `json:"may_stop"`
		} `json:"failure_tolerance"`
	}
	if json.Unmarshal([]byte(job.Stdout()), &page) == nil {
		r.mayStop, r.tolerance = page.Tolerance.MayStop, page.Tolerance.Failures
		r.problems = slices.DeleteFunc(page.Problems, func(p problem) bool { return p.Severity == "note" })
	}
	return r
}

// probe does a put and a linearizable get at each machine. It returns the keys that machines have
// acknowledged, and the errors of the machines that have failed.
func (o *operator) probe(machines []*machine) (keys map[*machine]string, failures map[*machine]error) {
	keys, failures = map[*machine]string{}, map[*machine]error{}
	var mu sync.Mutex
	var probes sync.WaitGroup
	for _, m := range machines {
		probes.Go(func() {
			key, putErr := o.write(m)
			err := putErr
			if err == nil {
				_, err = m.client.get(key)
			}

			mu.Lock()
			defer mu.Unlock()
			if putErr == nil {
				keys[m] = key
			}
			if err != nil {
				failures[m] = err
			}
		})
	}
	probes.Wait()
	return keys, failures
}

// awaitServing waits until machines answer puts and linearizable gets.
func (o *operator) awaitServing(machines ...*machine) {
	o.t.Helper()
	o.await(goodAdvice, func() error { return o.checkServing(machines) })
}

func (o *operator) checkServing(machines []*machine) error {
	_, failures := o.probe(machines)
	var all error
	for m, err := range failures {
		all = errors.Join(all, fmt.Errorf("%s does not serve: %w", m.Name, err))
	}
	return all
}

// checkDamaged checks a cluster after a mishap, before its repair.
func (o *operator) checkDamaged() {
	o.t.Helper()
	o.checkOneCluster()
	o.checkStatus()
	o.checkGuards()
}

// checkRepaired checks that the cluster is healthy and has all data.
func (o *operator) checkRepaired() {
	o.t.Helper()
	o.checkOneCluster()
	o.checkGuards()
	o.awaitServing(o.servers()...)
	o.await(goodAdvice, o.compareVoters)
	o.checkOneCluster()
	o.checkData()

	o.awaitSilentStatus()
	if o.history.epoch == nil { // its clients would write meanwhile
		o.checkStatusOnlyReads()
	}
	o.checkGuards()
}

// awaitSilentStatus waits until `dolmen status` reports no problem.
func (o *operator) awaitSilentStatus() {
	o.t.Helper()
	o.await(trueStatus, func() error {
		if r := o.status(); r.failed || len(r.problems) > 0 {
			return fmt.Errorf("all is repaired, but status says: %v", r)
		} else if len(o.members) >= 3 && len(r.mayStop) < len(o.members) {
			return fmt.Errorf("all is repaired, but status lets only %v stop: %s", r.mayStop, r.output)
		}
		return nil
	})
}

// checkOneCluster checks that each machine that accepts a write has the writes of all others.
func (o *operator) checkOneCluster() {
	o.t.Helper()
	keys, _ := o.probe(slices.DeleteFunc(slices.Clone(o.machines), func(m *machine) bool { return !m.inUse }))
	for reader := range keys {
		for writer, key := range keys {
			if r, err := reader.client.get(key); err == nil && len(r.Kvs) == 0 {
				o.violate(oneCluster, "%s and %s both accept writes, but %[1]s lacks those of %[2]s; status says: %v",
					reader.Name, writer.Name, o.status())
			}
		}
	}
	if err := o.ledger.checkRevisions(); err != nil {
		o.violate(nothingLost, "%v", err)
	}
}

// checkData checks that every member has every acknowledged write.
func (o *operator) checkData() {
	o.t.Helper()
	due := o.ledger.dueKeys() // before the reads, which then must have these keys
	for _, m := range o.servers() {
		var found map[string]int64
		o.await(goodAdvice, func() (err error) {
			found, err = readLoad(m)
			return err
		})
		if err := compareKeys(due, found); err != nil {
			o.violate(nothingLost, "at %s, %v", m.Name, err)
		}
	}
}

// readLoad returns the keys of the clients at a member, with their revisions.
func readLoad(m *machine) (map[string]int64, error) {
	r, err := m.client.list(loadPrefix, false)
	found := map[string]int64{}
	for _, kv := range r.GetKvs() {
		found[string(kv.Key)] = kv.ModRevision
	}
	return found, err
}

// listMembers returns the members as the contact knows them.
func (o *operator) listMembers() ([]*pb.Member, error) {
	r, err := pb.NewClusterClient(o.contact().client).MemberList(context.Background(), &pb.MemberListRequest{})
	return r.GetMembers(), err
}

// compareVoters returns an error unless the cluster has exactly the operator's members as voters,
// and its replica.
func (o *operator) compareVoters() error {
	list, err := o.listMembers()
	if err != nil {
		return err
	}
	var want, got []string
	for _, m := range o.members {
		want = append(want, m.memberName()+"="+o.url(m.Address, 2380))
	}
	if m := o.readReplica; m != nil {
		want = append(want, m.Name+"="+o.url(m.Address, 2380)+" (learner)")
	}
	for _, m := range list {
		text := m.Name + "=" + strings.Join(m.PeerURLs, ",")
		if m.IsLearner {
			text += " (learner)"
		}
		got = append(got, text)
	}
	slices.Sort(want)
	slices.Sort(got)
	if !slices.Equal(want, got) {
		return fmt.Errorf("the members should be %v, but are %v", want, got)
	}
	return nil
}

// checkStatus checks that `dolmen status` names each voter at which requests fail. Without a login
// it may see less, but it must not exit with 0.
func (o *operator) checkStatus() {
	o.t.Helper()
	err := poll(statusPatience, func() error {
		_, before := o.probe(o.members)
		r := o.status()
		anonymous := r
		if o.users {
			anonymous = parseReport(o.contact().Peek("env -u ETCDCTL_USER " + o.statusCommand()))
		}

		suspects := slices.DeleteFunc(slices.Collect(maps.Keys(before)), func(m *machine) bool {
			return r.explains(m) && anonymous.failed
		})
		_, after := o.probe(suspects)
		for m, err := range after {
			if r.explains(m) {
				return fmt.Errorf("requests at %s fail with %w, but status without a user says: %v", m.Name,
					err, anonymous)
			}
			return fmt.Errorf("requests at %s fail with %w, but status says: %v", m.Name, err, r)
		}
		return nil
	})
	if err != nil {
		o.complain(trueStatus, "%v", err)
	}
}

// checkStatusOnlyReads checks that `dolmen status` adds nothing to the data of a healthy cluster,
// and nothing to its log unless it has to log in.
func (o *operator) checkStatusOnlyReads() {
	o.t.Helper()
	o.ledger.writing.Lock()
	defer o.ledger.writing.Unlock()

	// Members also write by themselves now and then, so one quiet run is the proof.
	err := poll(statusPatience, func() error {
		before, err := o.contact().client.status()
		if err != nil {
			return err
		}
		o.status()
		after, err := o.contact().client.status()
		if err != nil {
			return err
		}
		if after.Header.Revision != before.Header.Revision || !o.users && after.RaftIndex != before.RaftIndex {
			return fmt.Errorf("status writes: the revision went from %d to %d, and the log from %d to %d",
				before.Header.Revision, after.Header.Revision, before.RaftIndex, after.RaftIndex)
		}
		return nil
	})
	if err != nil {
		o.complain(trueStatus, "%v", err)
	}
}

// checkGuards checks that members refuse clients that lack a part of the set-up's credentials,
// unless `dolmen status` names the member. It also checks that an encrypted archive has no clear
// text.
func (o *operator) checkGuards() {
	o.t.Helper()
	type intruder struct {
		lacks string
		login
	}
	var intruders []intruder
	if o.tls {
		intruders = append(intruders, intruder{"TLS", login{nil, "root", rootPassword}},
			intruder{"a certificate", login{o.clientTLS(""), "root", rootPassword}})
	}
	if o.users {
		intruders = append(intruders, intruder{"a login", login{config: o.clientTLS(operatorCertificate)}})
	}

	for _, m := range o.entrances() {
		for _, i := range intruders {
			c := o.dial(m, i.login)
			_, err := c.list(loadPrefix, true)
			c.close()
			if err != nil {
				continue
			}
			err = poll(statusPatience, func() error {
				if r := o.status(); len(r.about(m)) == 0 {
					return fmt.Errorf("%s serves clients without %s, but status says: %v", m.Name, i.lacks, r)
				}
				return nil
			})
			if err != nil {
				o.complain(equalGuards, "%v", err)
			}
		}
	}

	if o.backup == encryptedBackup {
		// Members add and remove files meanwhile, so the walk ignores errors.
		_ = filepath.WalkDir(archiveDir, func(path string, _ fs.DirEntry, _ error) error {
			if strings.HasSuffix(path, ".zst") {
				o.violate(equalGuards, "the encrypted archive has data in clear text: %s", path)
			}
			return nil
		})
	}
}
