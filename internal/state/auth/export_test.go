package auth

// verifiedCount returns the number of passwords that are remembered as correct.
func (p *Passwords) verifiedCount() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.mu.verified.known)
}

// count returns the number of tokens.
func (s *simpleTokens) count() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.mu.tokens)
}

// orderedCount returns the length of the list that orders the tokens by their last use.
func (s *simpleTokens) orderedCount() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.used.Len()
}

// isVerified reports whether a password is remembered as correct for a hash.
func (p *Passwords) isVerified(hash []byte, password string) bool {
	return p.has(&p.mu.verified, p.fingerprint(hash, password))
}
