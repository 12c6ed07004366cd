package membership

// Roster lists the members of a cluster as one of them sees them. A job takes the shortest list
// that serves it, because a cluster can have a hundred learners and read replicas. Each call reads
// the present members. Any goroutine may use a Roster.
type Roster struct {
	Self uint64

	// All returns the members, with Self. The caller must not modify the result.
	All func() []Member

	// IsInContact reports whether Self is connected to a learner. A voter is connected to all
	// members, but two learners connect only on demand.
	IsInContact func(id uint64) bool
}

// Others returns all members except Self.
func (r Roster) Others() []Member { return r.othersThat(func(Member) bool { return true }) }

// Partners returns the other members whose answers may be awaited or obeyed: all but read replicas.
func (r Roster) Partners() []Member {
	return r.othersThat(func(m Member) bool { return m.Role().Can(IsAwaited) })
}

// Contacts returns the Partners that Self may poll without opening new connections.
func (r Roster) Contacts() []Member {
	return r.othersThat(func(m Member) bool {
		return m.Role().Can(IsAwaited) && (!m.IsLearner || r.IsInContact(m.ID))
	})
}

// OtherVoters returns the voters except Self.
func (r Roster) OtherVoters() []Member {
	return r.othersThat(func(m Member) bool { return !m.IsLearner })
}

// Own returns the entry of Self. It is zero while a joining member has not applied its addition.
func (r Roster) Own() Member {
	self, _ := Find(r.All(), r.Self)
	return self
}

// Role returns the role of Self.
func (r Roster) Role() Role {
	own := r.Own()
	return RoleOf(r.Self, own.ID == 0 || own.IsLearner)
}

func (r Roster) othersThat(fit func(Member) bool) (others []Member) {
	for _, m := range r.All() {
		if m.ID != r.Self && fit(m) {
			others = append(others, m)
		}
	}
	return others
}
