//go:build outages

package operator

import "errors"

// losePassword lets a colleague give root a password that the operator does not know. Sometimes a
// member is lost too, whose replacement needs the password.
func (o *operator) losePassword() {
	o.must(o.contact(), "dolmen ctl user passwd root --interactive=false <<<"+o.newName("forgotten"))
	if len(o.members) > 1 && o.chance(2) {
		o.wipeMember(o.pickMember())
	}

	m := o.pickMember()
	attempt := []string{o.statusCommand(), "dolmen ctl get k"}[o.random.IntN(2)]
	var reset string
	o.await(goodAdvice, func() error {
		output := m.Run(attempt).Output()
		if reset = lastMatch("password of root is lost, run `([^`]*)`", output); reset == "" {
			return errors.New("a failed login of root shows no way out: " + output)
		}
		return nil
	})

	// The clients still have the password from before. An election can make the command fail.
	o.await(goodAdvice, func() error {
		if job := m.Run(reset + " <<<" + rootPassword); job.Wait() != nil {
			return errors.New(job.Output())
		}
		return nil
	})
	o.expectLine(m, `"event":"reset-password"`)
	o.repair()
}
