package datadir

import (
	"time"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Voters is the content of the VOTERS file. It lets a member without an engine find the others.
type Voters struct {
	Cluster uint64              `json:"cluster,string"`
	Self    membership.Member   `json:"self"`
	Others  []membership.Member `json:"others"`
}

// ReadVoters returns the record, zero if there is none. It needs no lock.
func (o Options) ReadVoters() (Voters, error) {
	return files.ReadJSON[Voters](o.Files, newDirectory(o).memberPath(votersFile))
}

// WriteVoters makes the record durable. fsys is the directory's file system, or a guard of it.
func (d *Directory) WriteVoters(fsys files.System, v Voters) error {
	return files.WriteJSON(fsys, d.memberPath(votersFile), v)
}

// Repairs is the content of the REPAIRS file.
type Repairs struct {
	// Damage is zero unless damage was found that is not repaired yet.
	Damage Damage `json:"damage,omitzero"`

	// Source is the voter whose files were fetched last for that damage. CopyOrigin is their
	// origin, once they have been complete.
	Source     uint64 `json:"source,omitempty,string"`
	CopyOrigin string `json:"copy_origin,omitempty"`

	// Restarted is when the member last restarted itself for that damage.
	Restarted time.Time `json:"restarted,omitzero"`

	// Exchange is set while the fetched files take the place of the engine.
	Exchange *Exchange `json:"exchange,omitempty"`

	// Copies has the times at which the last whole copies were fetched.
	Copies []time.Time `json:"copies,omitempty"`

	// Count is the number of repairs of this directory, and Last describes the last one.
	Count int      `json:"count,omitempty"`
	Last  Repaired `json:"last,omitzero"`

	// Scrubbed is the name of the last table that an unfinished scrub has checked.
	Scrubbed string `json:"scrubbed,omitempty"`
}

// Damage describes damage to an engine.
type Damage struct {
	Found  time.Time `json:"found"`
	Reason string    `json:"reason"`

	// Engine is the Directory.EngineName of the damaged engine. A snapshot may have replaced it
	// since.
	Engine string `json:"engine"`
}

// Exchange describes the fetched files that replace an engine.
type Exchange struct {
	At state.Applied `json:"at"`

	// SourceTerm is the raft term that the source had after it had chosen the files.
	SourceTerm uint64 `json:"source_term"`
}

// Repaired describes a finished repair.
type Repaired struct {
	Time   time.Time `json:"time"`
	Reason string    `json:"reason"`
	Source uint64    `json:"source,string"`
	Index  uint64    `json:"index"`

	// HasServed is true once the member has served clients from the new engine.
	HasServed bool `json:"served,omitempty"`
}

// ReadRepairs returns the record, zero if there is none. It needs no lock.
func (o Options) ReadRepairs() (Repairs, error) {
	return files.ReadJSON[Repairs](o.Files, newDirectory(o).memberPath(repairsFile))
}

// WriteRepairs makes the record durable.
func (d *Directory) WriteRepairs(r Repairs) error {
	return files.WriteJSON(d.Files, d.memberPath(repairsFile), r)
}

// EngineName returns the name of the directory of the engine in use. Any goroutine may call it.
func (d *Directory) EngineName() string { return d.engineDirName() }
