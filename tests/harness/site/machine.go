package site

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
)

// maxNotedOutput is the number of bytes of a command's output that the script keeps as a comment.
const maxNotedOutput = 2500

// Machine is a machine of a site. Its name is also that of its link to the site's bridge.
type Machine struct {
	Name, Address string

	site *Site
}

// NewMachine creates the next machine: m1 at 192.0.2.1, m2 at 192.0.2.2, and so on.
func (s *Site) NewMachine() *Machine {
	s.t.Helper()
	s.machines++
	m := &Machine{Name: fmt.Sprint("m", s.machines), Address: fmt.Sprint("192.0.2.", s.machines), site: s}
	s.Must("create_machine " + m.Name + " " + m.Address)
	return m
}

// Renumber replaces the machine's address by one that no machine has had.
func (m *Machine) Renumber() {
	m.site.t.Helper()
	m.site.machines++
	m.Address = fmt.Sprint("192.0.2.", m.site.machines)
	m.site.Must(m.wrap("ip -4 address flush dev eth0 && ip address add " + m.Address + "/24 dev eth0"))
}

// ReceivedBytes returns the number of bytes that the site's network has sent to the machine.
func (m *Machine) ReceivedBytes() int64 {
	const sentColumn = 8
	links, _ := os.ReadFile("/proc/self/net/dev") // without it, nothing has been received
	_, row, _ := strings.Cut(string(links), " "+m.Name+":")
	if columns := strings.Fields(row); len(columns) > sentColumn {
		bytes, _ := strconv.ParseInt(columns[sentColumn], 10, 64)
		return bytes
	}
	return 0
}

// Journal returns the output of all runs of the machine's member.
func (m *Machine) Journal() string { return m.read("log/journal") }

// AuditLog returns the content of /var/log/dolmen/audit.log, "" if there is no such file.
func (m *Machine) AuditLog() string {
	text, _ := os.ReadFile(filepath.Join(root, m.Name, "log/audit.log"))
	return string(text)
}

// Settings returns the content of /etc/dolmen/dolmen.env.
func (m *Machine) Settings() string { return m.read("etc/dolmen.env") }

func (m *Machine) read(name string) string {
	text, err := os.ReadFile(filepath.Join(root, m.Name, name))
	require.NoError(m.site.t, err)
	return string(text)
}

func (m *Machine) wrap(commands string) string { return "on " + m.Name + " " + Quote(commands) }

// Run types commands into root's shell on the machine, and waits for them. The job has the exit
// status of the last command.
func (m *Machine) Run(commands string) *Job {
	m.site.record(m.wrap(commands))
	job := m.Peek(commands)

	m.site.mu.Lock()
	m.site.mu.last = time.Now() // the time that the command took is no pause
	m.site.mu.Unlock()

	m.site.NoteResult(job)
	return job
}

// Peek is Run for commands that change nothing. They do not appear in the script.
func (m *Machine) Peek(commands string) *Job {
	job := m.site.start(m.wrap(commands))
	_ = job.Wait() // the job keeps the error
	return job
}

// Start is Run without waiting.
func (m *Machine) Start(commands string) *Job {
	m.site.record(m.wrap(commands) + " &")
	return m.site.start(m.wrap(commands))
}

// NoteResult adds the output of a job to the script as a comment, and the error if the job has
// failed.
func (s *Site) NoteResult(job *Job) {
	output := strings.TrimSpace(job.Output())
	if len(output) > maxNotedOutput {
		output = output[:maxNotedOutput] + "..."
	}
	if job.HasEnded() && job.Wait() != nil {
		output = strings.TrimSpace(fmt.Sprintf("%s\n(%v)", output, job.Wait()))
	}
	for line := range strings.Lines(output) {
		s.Note("  > %s", line)
	}
}
