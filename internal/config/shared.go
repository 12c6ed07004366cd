package config

import "slices"

// FlagValues returns the values of the named flags as a command line would have them, without
// passwords. An unknown name has no entry. A flag with its default has the value "", so the result
// does not distinguish it from a flag that was set to the empty string.
//
// c is the configuration with which the member started. Flags that can change at run time are read
// from reloaded instead, which has their current values.
func (c *Config) FlagValues(names []string, reloaded *Config) map[string]string {
	optionsOf := func(cfg Config) []*option {
		// The flag's default is 0, which selects defaultQuota. A member that spells this size out
		// has the same quota, so it must report the same value.
		if cfg.QuotaBackendBytes == defaultQuota {
			cfg.QuotaBackendBytes = 0
		}
		return allOptions(&cfg)
	}

	// Every Config has the same options in the same order, so one index serves all three lists.
	defaults, started, current := optionsOf(*Default()), optionsOf(*c), optionsOf(*reloaded)

	values := map[string]string{}
	for i, o := range started {
		if !slices.Contains(names, o.Name) {
			continue
		}
		if o.reloadable {
			o = current[i]
		}

		values[o.Name] = ""
		if text := o.Value.String(); text != defaults[i].Value.String() {
			values[o.Name] = hidePassword(o.Name, text)
		}
	}
	return values
}
