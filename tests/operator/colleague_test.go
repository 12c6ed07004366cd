//go:build outages

package operator

import (
	"errors"

	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// workAtOnce lets two operators deal with the same lost machine. While the first one's replacement
// waits, a colleague either replaces the member at another address, or removes it and its learner.
func (o *operator) workAtOnce() {
	o.needThree()
	lost := o.pickMember()
	o.must(lost, "systemctl stop dolmen")
	lost.trouble = &trouble{gone: true}
	o.checkDamaged()

	unused, successor := o.newMachine(), o.newMachine()
	replace := o.awaitReplaceAdvice(lost)
	first := o.startReplace(replace + " --address=" + unused.Address)
	o.retire(unused)

	o.site.Note("A colleague does not know of that command.")
	refused := o.startReplace(replace + " --address=" + successor.Address)
	if !refused.HasEnded() {
		o.violate(goodAdvice, "the second replacement has not asked:\n%s", refused.Output())
	}
	const insistPattern = "to remove it, run `([^`]*)`"
	o.awaitFailure(refused, insistPattern)

	if o.chance(2) {
		o.must(o.contact(), "dolmen cluster remove "+lost.memberName()+" "+unused.Address)
		o.awaitFailure(first, "was removed meanwhile")
		o.retire(lost)
		o.addMembers([]*machine{successor})
		return
	}

	insist := lastMatch(insistPattern, refused.Output())
	second := o.startReplace(insist)
	defer o.site.NoteResult(second)
	o.awaitFailure(first, "was removed meanwhile")
	o.startSuccessor(lost, successor, lastMatch(startPattern, second.Stdout()))
	o.awaitSuccess(insist, second)
	o.swapMember(lost, successor)
}

// awaitFailure waits until a command has failed, and checks its message.
func (o *operator) awaitFailure(job *site.Job, pattern string) {
	o.await(goodAdvice, func() error {
		if !job.HasEnded() {
			return errors.New("the command does not end:\n" + job.Output())
		}
		return nil
	})
	o.site.NoteResult(job)
	if job.Wait() == nil {
		o.violate(goodAdvice, "the command reports a success that did not happen:\n%s", job.Output())
	}
	o.requireAdvice("the failed command", job.Output(), pattern)
}
