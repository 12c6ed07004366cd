package config

import "slices"

// FlagValues returns the values of some flags as a command line would have them. A flag with its
// default has the value "", and an unknown name has no entry. reloaded has the present values of
// the settings that can change at run time.
func (c *Config) FlagValues(names []string, reloaded *Config) map[string]string {
	optionsOf := func(cfg Config) []*option {
		if cfg.QuotaBackendBytes == defaultQuota {
			cfg.QuotaBackendBytes = 0
		}
		return append(newOptionTable(&cfg).options, fileOnlyOptions(&cfg)...)
	}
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
