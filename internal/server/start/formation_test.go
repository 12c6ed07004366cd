package start

import (
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var (
	formationSeeds = flag.Int("formation-seeds", 500, "how many formations TestFormation simulates")
	firstFormation = flag.Uint64("first-formation", 1, "the seed of the first of them")
)

// formation simulates machines that look for their cluster, and their operator. A machine asks the
// others one after the other, while these go on. So what it knows can be out of date when it takes
// a step. The operator replaces machines, and restarts the others with the new flags one after the
// other.
type formation struct {
	rng      *rand.Rand
	bugs     formationBugs
	machines map[string]*machine // by address; a machine that is gone for good has none
	flags    joinFlags           // with which machines start now
	varies   bool                // a name stands for all machines, and shows only a part of them at a time
	calm     bool                // nothing fails any more
	agreed   map[string][]uint64 // by token, the IDs of the machines that have ever held the proposal on their disks
	count    int                 // of all tokens and machines
	trace    []string
}

// formationBugs are faults that a correct machine does not have. TestFormationBugs shows that the
// checkers notice them.
type formationBugs struct {
	commitEarly   bool // the proposer commits when a majority has agreed
	showEarly     bool // others read a state that is not on the disk yet
	ignoreSilent  bool // a cluster is founded without the machines that do not answer
	ignoreMembers bool // a machine does not notice that another one belongs to a cluster
	reuseID       bool // a machine that has lost its disk has the same ID as before
}

type joinFlags struct {
	join   []string
	expect int
}

type machine struct {
	joinFlags
	url    string
	disk   Candidate
	shown  *Candidate // what other machines read, nil while the machine is down
	joins  bool       // the machine has found a cluster that it has to join
	called bool       // a member of an earlier cluster has called, and does not answer
	asking []string   // the addresses that the machine has yet to ask
	view   *View      // the answers so far, nil before the first question
}

func newFormation(seed uint64, bugs formationBugs) *formation {
	f := &formation{
		rng:      rand.New(rand.NewPCG(seed, 0)),
		bugs:     bugs,
		machines: map[string]*machine{},
		agreed:   map[string][]uint64{},
	}
	f.flags.expect = 1 + f.rng.IntN(5)
	surplus := f.rng.IntN(3)
	if f.varies = f.rng.IntN(5) == 0; f.varies {
		surplus = min(surplus, f.flags.expect-1) // see findMachines
	}
	for range f.flags.expect + surplus {
		f.addMachine()
	}
	return f
}

// addMachine adds a machine with a random address to --join, and returns the address.
func (f *formation) addMachine() {
	f.count++
	url := fmt.Sprintf("http://10.0.%d.%d:2380", f.rng.IntN(250), f.count)
	f.machines[url] = &machine{url: url}
	f.flags.join = append(slices.Clone(f.flags.join), url)
	slices.Sort(f.flags.join)
}

func (f *formation) note(m *machine, format string, args ...any) {
	f.trace = append(f.trace, m.url+" "+fmt.Sprintf(format, args...))
}

// start starts a machine with the present flags, as Starter.gather does.
func (f *formation) start(m *machine) {
	m.joinFlags = f.flags
	next := m.disk
	if next.ID == 0 {
		next.ID = f.rng.Uint64()
	}
	next.Name, next.Expect = "host", m.expect
	m.disk, m.shown = next, &next
	f.note(m, "starts as %x, --expect=%d --join=%s", m.disk.ID, m.expect, strings.Join(m.join, ","))
}

func (f *formation) stop(m *machine) { m.shown, m.view, m.joins = nil, nil, false }

func (f *formation) loseDisk(m *machine) {
	f.note(m, "loses its disk")
	f.stop(m)
	id := m.disk.ID
	m.disk = Candidate{}
	if f.bugs.reuseID {
		m.disk.ID = id
	}
}

// disturb lets something fail, or the operator change something.
func (f *formation) disturb(m *machine) {
	switch n := f.rng.IntN(1000); {
	case n < 30:
		f.note(m, "crashes")
		f.stop(m)
	case n >= 997: // a call arrives, or the operator adds --ignore-cluster
		m.called = !m.called
		f.note(m, "has a caller: %t", m.called)
	case f.varies: // the rules do not cover lost disks then, see findMachines
	case n < 36:
		f.loseDisk(m)
	case n < 39: // the machine is lost for good, and a new one with another address takes its place
		f.note(m, "is replaced")
		delete(f.machines, m.url)
		f.flags.join = slices.DeleteFunc(slices.Clone(f.flags.join), func(url string) bool { return url == m.url })
		f.addMachine()
	case n < 41:
		f.flags.expect = 1 + f.rng.IntN(len(f.flags.join))
	case n < 47 && (m.expect != f.flags.expect || !slices.Equal(m.join, f.flags.join)):
		// it starts again with the new flags
		f.stop(m)
	}
}

// act lets a machine do one thing: start, begin to ask the others, ask one of them, or take a step.
func (f *formation) act(m *machine) error {
	switch {
	case m.shown == nil:
		f.start(m)
	case m.disk.Committed: // it is a member now
	case m.view == nil:
		m.view = &View{Join: m.join, Varies: f.varies, Answers: map[string]Answer{}}
		if f.varies && !f.calm {
			m.view.Join = slices.DeleteFunc(slices.Clone(m.join), func(string) bool { return f.rng.IntN(5) == 0 })
		}
		m.asking = m.disk.Addresses(m.view.Join)
		f.rng.Shuffle(len(m.asking), func(i, j int) { m.asking[i], m.asking[j] = m.asking[j], m.asking[i] })
	case len(m.asking) > 0:
		f.ask(m, m.asking[0])
		m.asking = m.asking[1:]
	default:
		return f.step(m)
	}
	return nil
}

// ask lets m read the state of the machine at an address, unless that is down or the answer is
// lost.
func (f *formation) ask(m *machine, url string) {
	other := f.machines[url]
	if other == nil || other.shown == nil || !f.calm && other != m && f.rng.IntN(20) == 0 {
		return
	}
	a := Answer{Candidate: *other.shown}
	if other.disk.Committed && !f.bugs.ignoreMembers {
		a.Cluster = other.disk.Proposal.clusterID()
	}
	m.view.Answers[url] = a
}

// step lets a machine follow its answers, as gathering.run does.
func (f *formation) step(m *machine) error {
	v := *m.view
	m.view = nil
	if f.bugs.ignoreSilent {
		v.Join = slices.DeleteFunc(slices.Clone(v.Join), func(url string) bool { return v.Answers[url].ID == 0 })
	}
	c := m.disk
	c.Callers = nil
	if m.called {
		c.Callers = []Caller{{URL: "http://10.1.0.1:2380", Cluster: 1}}
	}
	next, outlook := c.Step(v, func() string {
		f.count++
		return fmt.Sprint("t", f.count)
	})
	if f.bugs.commitEarly {
		next = commitEarly(next, v)
	}
	if f.bugs.showEarly {
		m.shown = &next
		if !f.calm && f.rng.IntN(10) == 0 {
			return nil // it is written later
		}
	}
	if p := next.Proposal; p != nil && !m.disk.holds(p) {
		f.note(m, "holds %s of %x", p.Token, p.Proposer)
		f.agreed[p.Token] = append(f.agreed[p.Token], next.ID)
	} else if p == nil && m.disk.Proposal != nil {
		f.note(m, "drops %s", m.disk.Proposal.Token)
	}
	m.disk, m.shown, m.joins = next, &next, outlook.Join != "" && !next.Committed
	if !next.Committed {
		return nil
	}
	f.note(m, "founds %s", next.Proposal.Token)
	if m.called && next.Proposal.Proposer == next.ID {
		return fmt.Errorf("%s has committed although it has a caller", m.url)
	}
	return f.check(next)
}

// commitEarly returns the next state of a machine with the bug of that name.
func commitEarly(next Candidate, v View) Candidate {
	p, agreed := next.Proposal, 1
	if p == nil || p.Proposer != next.ID {
		return next
	}
	for _, o := range p.machines() {
		if o.ID != next.ID && v.Answers[o.URL].holds(p) {
			agreed++
		}
	}
	if agreed > len(p.machines())/2 {
		return next.commit()
	}
	return next
}

// check returns an error if the machine with the state c must not have started as a founder.
func (f *formation) check(c Candidate) error {
	for _, m := range c.Proposal.machines() {
		if !slices.Contains(f.agreed[c.Proposal.Token], m.ID) {
			return fmt.Errorf("%s is founded, but %s has never agreed", c.Proposal.Token, m.URL)
		}
	}
	for _, m := range f.machines {
		if m.disk.Committed && !m.disk.holds(c.Proposal) {
			return fmt.Errorf("there are two clusters, %s and %s", m.disk.Proposal.Token, c.Proposal.Token)
		}
	}
	return nil
}

// settle ends all faults, and checks that all machines get into one cluster.
func (f *formation) settle() error {
	f.calm = true
	for _, m := range f.machines {
		f.stop(m)
		m.called = false
	}
	for round := range 12 {
		for _, url := range f.flags.join {
			m := f.machines[url]
			for first := true; first || m.view != nil; first = false {
				if err := f.act(m); err != nil {
					return err
				}
			}
		}
		if round == 5 {
			f.followAdvice()
		}
	}
	founded := 0
	for _, url := range f.flags.join {
		m := f.machines[url]
		if m.disk.Committed {
			founded++
		} else if !m.joins {
			return fmt.Errorf("%s waits for ever", url)
		}
	}
	if founded == 0 {
		return errors.New("there is no cluster")
	}
	return nil
}

// followAdvice does what explainOpenProposal says if a founder is lost for good and there is no
// member: it removes the data directories of the others.
func (f *formation) followAdvice() {
	isStuck := false
	for _, m := range f.machines {
		if m.disk.Committed {
			return
		}
		isStuck = isStuck || m.disk.Proposal != nil &&
			slices.ContainsFunc(m.disk.Proposal.machines(), func(o Founder) bool { return f.machines[o.URL] == nil })
	}
	for _, url := range f.flags.join {
		if isStuck {
			f.loseDisk(f.machines[url])
		}
	}
}

// run simulates a formation.
func (f *formation) run() error {
	for range f.rng.IntN(1500) {
		m := f.machines[f.flags.join[f.rng.IntN(len(f.flags.join))]]
		f.disturb(m)
		if f.machines[m.url] != m {
			continue
		}
		if err := f.act(m); err != nil {
			return err
		}
	}
	return f.settle()
}

// TestFormation simulates formations. There are never two clusters, no founder starts unless all
// have agreed, and all machines get into the cluster.
func TestFormation(t *testing.T) {
	for i := range *formationSeeds {
		seed := *firstFormation + uint64(i)
		f := newFormation(seed, formationBugs{})
		if err := f.run(); err != nil {
			t.Fatalf("seed %d: %v\n%s", seed, err, strings.Join(f.trace, "\n"))
		}
	}
}

// TestFormationBugs shows that the checkers of TestFormation notice each bug.
func TestFormationBugs(t *testing.T) {
	for name, bugs := range map[string]formationBugs{
		"commit early":           {commitEarly: true},
		"show early":             {showEarly: true},
		"ignore silent machines": {ignoreSilent: true},
		"ignore members":         {ignoreMembers: true}, "reuse an ID": {reuseID: true},
	} {
		var err error
		seed := uint64(0)
		for ; err == nil && seed < 20_000; seed++ {
			err = newFormation(seed, bugs).run()
		}
		t.Logf("%s: seed %d: %v", name, seed-1, err)
		require.Error(t, err, name)
	}
}
