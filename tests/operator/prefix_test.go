//go:build outages

package operator

import (
	"errors"
	"fmt"
	"strings"
)

// runawayPrefix is the prefix of a client that writes without end.
const runawayPrefix = "/runaway/"

// fillPrefix gives each prefix a limit, and lets a client reach its own by new keys or by updates.
// The operator then types the command or the setting that status prints. At the end the operator
// removes the limits, because machines of later steps do not have them.
func (o *operator) fillPrefix() {
	o.setPrefixLimits("/*/=1MiB")
	m, byUpdates := o.pickMember(), o.chance(2)
	written := 0
	write := func() error {
		if !byUpdates {
			written++
		}
		_, err := m.client.put(fmt.Sprint(runawayPrefix, written), make([]byte, 100<<10))
		return err
	}

	o.site.Note("A client writes values of 100 KiB below %s until they are refused.", runawayPrefix)
	o.await(goodAdvice, func() error {
		for range 20 {
			if err := write(); err != nil && strings.Contains(err.Error(), "prefix "+runawayPrefix) {
				return nil
			}
		}
		return errors.New("the limit has no effect")
	})
	o.awaitServing(o.members...)
	o.checkDamaged()

	var found *problem
	o.await(trueStatus, func() error {
		r := o.status()
		if found = r.find("prefix-full"); found == nil || !strings.Contains(found.Sentence, runawayPrefix) {
			return fmt.Errorf("status should report the full prefix, but says: %v", r)
		}
		return nil
	})
	o.site.Note("status says: %s. %s", found.Sentence, found.Advice)
	if byUpdates {
		o.checkHistory() // the watchers must keep up, because the command compacts
		o.must(o.contact(), found.Command)
	} else {
		o.setPrefixLimits(lastMatch(`DOLMEN_PREFIX_LIMITS=(\S+)`, found.Advice))
	}
	o.await(goodAdvice, write)
	o.checkRepaired()

	o.must(o.contact(), "dolmen ctl del --prefix "+runawayPrefix)
	o.setPrefixLimits("")
}

// setPrefixLimits gives all members these rules.
func (o *operator) setPrefixLimits(rules string) { o.changeAll(settings{"PREFIX_LIMITS": rules}) }

// changeAll restarts one member after the other with changed settings.
func (o *operator) changeAll(change settings) {
	for _, m := range o.servers() {
		o.configure(m, readSettings(m), change)
		o.start(m)
		o.awaitServing(o.servers()...)
	}
}
