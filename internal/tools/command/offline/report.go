package offline

import (
	"fmt"
	"strings"

	"github.com/dustin/go-humanize/english"

	"github.com/dolmen-io/dolmen/internal/base/units"
)

// Report is the result of Check. Parts of the directory that could not be read are nil.
type Report struct {
	DataDir string `json:"data_dir"`

	// Kind is the program that wrote the directory: "dolmen" or "etcd".
	Kind string `json:"kind"`

	// Format is the version of the directory's format, 0 if etcd wrote the directory.
	Format int     `json:"format,omitempty"`
	Engine *Engine `json:"engine,omitempty"`

	// Database replaces Engine if etcd wrote the directory.
	Database *Database `json:"database,omitempty"`

	Log     *Log    `json:"log,omitempty"`
	Cluster Cluster `json:"cluster"`
	Keys    *Keys   `json:"keys,omitempty"`
	Leases  *Leases `json:"leases,omitempty"`
	Alarms  []Alarm `json:"alarms,omitempty"`
	Auth    *Auth   `json:"auth,omitempty"`

	// Notes are observations that are no damage.
	Notes []string `json:"notes,omitempty"`

	// Findings list the damage. Sound is true if there is none.
	Findings []Finding `json:"findings"`
	Sound    bool      `json:"sound"`
}

// Finding is one thing that is damaged.
type Finding struct {
	Where  string `json:"where"`
	What   string `json:"what"`
	Advice string `json:"do"`
}

// Engine describes the storage engine of a Dolmen member on disk.
type Engine struct {
	Name        string `json:"name"`
	Bytes       int64  `json:"bytes"`
	Applied     uint64 `json:"applied_index"`
	AppliedTerm uint64 `json:"applied_term"`
}

// Database describes the database of an etcd member. Version is the storage version, which is empty
// before etcd 3.6.
type Database struct {
	Bytes       int64  `json:"bytes"`
	Version     string `json:"version,omitempty"`
	Applied     uint64 `json:"applied_index"`
	AppliedTerm uint64 `json:"applied_term"`
}

// Log is a raft log.
type Log struct {
	Dir      string `json:"dir"`
	Segments int    `json:"segments"`
	Bytes    int64  `json:"bytes"`
	Entries  int    `json:"entries"`
	First    uint64 `json:"first_index"`
	Last     uint64 `json:"last_index"`
	Term     uint64 `json:"term"`
	Commit   uint64 `json:"commit"`
	// ReadFrom is the index of the snapshot record from which a start reads.
	ReadFrom uint64 `json:"read_from"`
}

// Cluster has the member's identity, from its raft log, and the members of its cluster, from its
// store. IDs are hexadecimal.
type Cluster struct {
	Member  string          `json:"member_id,omitempty"`
	ID      string          `json:"cluster_id,omitempty"`
	Version string          `json:"version,omitempty"`
	Members []ClusterMember `json:"members,omitempty"`
	Removed int             `json:"removed_members"`
}

// ClusterMember is a member of the cluster.
type ClusterMember struct {
	ID       string   `json:"id"`
	Name     string   `json:"name,omitempty"`
	PeerURLs []string `json:"peer_urls"`
	Learner  bool     `json:"learner,omitempty"`
	// ReadReplica implies Learner.
	ReadReplica bool `json:"read_replica,omitempty"`
}

// Keys describes the key space. A compaction revision is 0 if there was no compaction.
type Keys struct {
	Revision  int64 `json:"revision"`
	Keys      int64 `json:"keys"`
	Revisions int64 `json:"stored_revisions"`
	Bytes     int64 `json:"bytes"`
	Compacted int64 `json:"compacted"`
	// Finished is the revision of the last compaction that has removed all its data.
	Finished int64 `json:"finished_compaction"`
}

// Leases has the number of granted leases and of the keys attached to them.
type Leases struct {
	Leases int `json:"leases"`
	Keys   int `json:"attached_keys"`
}

// Alarm is a raised alarm.
type Alarm struct {
	Member string `json:"member_id"`
	Type   string `json:"type"`
}

// Auth tells whether authentication is on, and how many users and roles there are.
type Auth struct {
	Enabled  bool   `json:"enabled"`
	Revision uint64 `json:"revision"`
	Users    int    `json:"users"`
	Roles    int    `json:"roles"`
}

// String returns the report as text for a terminal.
func (r *Report) String() string {
	var b strings.Builder
	line := func(name, format string, args ...any) {
		fmt.Fprintf(&b, "%-15s "+format+"\n", append([]any{name}, args...)...)
	}

	if r.Kind == "etcd" {
		line("data directory", "%s, written by etcd", r.DataDir)
	} else {
		line("data directory", "%s, written by dolmen (format %d)", r.DataDir, r.Format)
	}

	r.writeCluster(line)
	if e := r.Engine; e != nil {
		line("engine", "%s, %s; applied index %d of term %d", e.Name, units.FormatBytes(e.Bytes), e.Applied,
			e.AppliedTerm)
	}
	if d := r.Database; d != nil {
		line("database", "etcd's, %s; applied index %d of term %d", units.FormatBytes(d.Bytes), d.Applied,
			d.AppliedTerm)
	}
	if l := r.Log; l != nil {
		line("raft log", "%s, %s", l.Dir, plural(l.Segments, "segment")+" of "+units.FormatBytes(l.Bytes))
		line("", "%s, %d to %d; term %d, committed to %d; a start reads from %d",
			plural(l.Entries, "entry"), l.First, l.Last, l.Term, l.Commit, l.ReadFrom)
	}

	for _, note := range r.Notes {
		line("note", "%s", note)
	}
	r.writeContent(line)

	if len(r.Findings) == 0 {
		b.WriteString("\nsound\n")
	} else {
		fmt.Fprintf(&b, "\nDAMAGED: %s\n", plural(len(r.Findings), "finding"))
	}
	for i, f := range r.Findings {
		fmt.Fprintf(&b, "%d. %s: %s\n   %s\n", i+1, f.Where, f.What, f.Advice)
	}
	return b.String()
}

// writeCluster adds the IDs of the member and its cluster, the cluster version and the member list
// to the text of the report. line adds one line.
func (r *Report) writeCluster(line func(name, format string, args ...any)) {
	c := r.Cluster
	if c.ID != "" {
		line("member", "%s of cluster %s", c.Member, c.ID)
	}
	if c.Version != "" {
		line("version", "%s", c.Version)
	}
	for i, m := range c.Members {
		name := "members"
		if i > 0 {
			name = ""
		}
		learner := ""
		switch {
		case m.ReadReplica:
			learner = ", a read replica"
		case m.Learner:
			learner = ", a learner"
		}
		line(name, "%s %q at %s%s", m.ID, m.Name, strings.Join(m.PeerURLs, ","), learner)
	}
	if c.Removed > 0 {
		line("", "removed before: %s", plural(c.Removed, "member"))
	}
}

// writeContent adds the keys, leases, alarms and users in the data directory to the text of the
// report. line adds one line.
func (r *Report) writeContent(line func(name, format string, args ...any)) {
	if k := r.Keys; k != nil {
		line("keys", "%s at revision %d; %s stored, %s", plural(int(k.Keys), "key"), k.Revision,
			plural(int(k.Revisions), "revision"), units.FormatBytes(k.Bytes))
		switch {
		case k.Compacted == 0:
			line("compaction", "none")
		case k.Finished < k.Compacted:
			line("compaction", "to revision %d, not finished", k.Compacted)
		default:
			line("compaction", "to revision %d", k.Compacted)
		}
	}
	if l := r.Leases; l != nil {
		line("leases", "%s, %s attached", plural(l.Leases, "lease"), plural(l.Keys, "key"))
	}
	for _, a := range r.Alarms {
		line("alarm", "%s of member %s", a.Type, a.Member)
	}
	if a := r.Auth; a != nil {
		line("authentication", "%s; %s, %s, revision %d", onOff(a.Enabled), plural(a.Users, "user"),
			plural(a.Roles, "role"), a.Revision)
	}
}

// plural returns a number with its noun in the right form.
func plural(n int, noun string) string { return fmt.Sprint(n, " ", english.PluralWord(n, noun, "")) }
