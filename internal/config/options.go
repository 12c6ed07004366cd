package config

import (
	"flag"
	"io"
	"net/url"
	"time"
)

// option is one setting. It can be set by a flag, by an environment variable whose name is made
// from that of the flag, or by a key of the configuration file.
type option struct {
	*flag.Flag
	group string // the heading in the help text
	// key is the path of the setting in the configuration file, "" if the file cannot set it.
	key string
	// form is the form of the value in the configuration file.
	form form
	// helpDefault, if not empty, replaces the default value in the help text.
	helpDefault string
	// inertReason says why the option has no effect. It is "" for all options that have one.
	inertReason string
	// hidden says that the option is not documented. It is accepted because old command lines
	// contain it.
	hidden bool
	// reloadable says that the option may change while a member runs, see Config.LiveSettings.
	reloadable bool
	// filesReloaded says that the option names a file whose content is reloaded while a member
	// runs.
	filesReloaded bool
}

// form is the form of a value in the configuration file.
type form int

const (
	formText     form = iota // a string
	formNumber               // an integer
	formBool                 // true or false
	formDuration             // a string with a unit, or an integer
	formList                 // a list of strings
	formWords                // a comma list in a string, or a list
	formURLs                 // a comma list of URLs in a string, or a list
	formBytes                // an integer, or a string with a unit
)

// optionTable has all options in the order of the help text. Each option is bound to a field of a
// Config, so that setting the option changes the field.
type optionTable struct {
	flags   *flag.FlagSet
	options []*option
	group   string // of the options that are added next

	// configFile, image and version are the values of --config-file, --image-defaults and
	// --version, which are no settings of the member.
	configFile string
	image      string
	version    bool
}

// newOptionTable returns the table of all options, bound to the fields of cfg. The present values
// of the fields are the defaults.
func newOptionTable(cfg *Config) *optionTable {
	t := emptyOptionTable()
	t.addMemberOptions(cfg)
	t.addLimitOptions(cfg)
	t.addClientOptions(cfg)
	t.addClusterOptions(cfg)
	t.addDiscoveryOptions(&cfg.Discovery)
	t.addSecurityOptions(cfg)
	t.addPeerTLSOptions(&cfg.PeerTLS)
	t.addMonitoringOptions(cfg)
	t.addLogOptions(cfg)
	t.addAuditOptions(&cfg.Audit)
	t.addBackupOptions(&cfg.Backup, &cfg.NoBackup)
	t.addStandbyOptions(&cfg.Standby)
	t.addPodOptions(&cfg.Pod)
	t.addTracingOptions(&cfg.Tracing)
	t.addFeatureOptions(cfg)
	t.addOtherOptions(cfg)
	t.addFormerOptions(cfg)
	return t
}

// allOptions returns the options that have flags, and those that only a configuration file can set.
// They are bound to the fields of cfg. Their order is the same for every Config.
func allOptions(cfg *Config) []*option {
	return append(newOptionTable(cfg).options, fileOnlyOptions(cfg)...)
}

// emptyOptionTable returns a table without options. Its flag set prints nothing, because the
// program reports errors itself.
func emptyOptionTable() *optionTable {
	t := &optionTable{flags: flag.NewFlagSet("dolmen", flag.ContinueOnError), image: imageNone}
	t.flags.SetOutput(io.Discard)
	t.flags.Usage = func() {}
	return t
}

// find returns the option of this name, nil if there is none.
func (t *optionTable) find(name string) *option {
	for _, o := range t.options {
		if o.Name == name {
			return o
		}
	}
	return nil
}

func (t *optionTable) appendOption(name string, f form) *option {
	o := &option{Flag: t.flags.Lookup(name), group: t.group, key: name, form: f}
	t.options = append(t.options, o)
	return o
}

func (t *optionTable) value(v flag.Value, name string, f form, usage string) *option {
	t.flags.Var(v, name, usage)
	return t.appendOption(name, f)
}

// text adds an option whose value is a text.
func (t *optionTable) text(p *string, name, usage string) *option {
	if holdsPassword(name) { // textValue would remove quotes, which may be a part of a password
		t.flags.StringVar(p, name, *p, usage)
		return t.appendOption(name, formText)
	}
	return t.value(textValue{p}, name, formText, usage)
}

func (t *optionTable) bool(p *bool, name, usage string) *option {
	return t.value(boolValue{p}, name, formBool, usage)
}

func (t *optionTable) duration(p *time.Duration, name, usage string) *option {
	return t.value(durationValue{p}, name, formDuration, usage)
}

func (t *optionTable) uint(p *uint, name, usage string) *option {
	return t.value(intValue[uint]{p}, name, formNumber, usage)
}

func (t *optionTable) uint64(p *uint64, name, usage string) *option {
	return t.value(intValue[uint64]{p}, name, formNumber, usage)
}

func (t *optionTable) int(p *int, name, usage string) *option {
	return t.value(intValue[int]{p}, name, formNumber, usage)
}

func (t *optionTable) urls(p *[]url.URL, name, usage string) *option {
	return t.value(urlListValue{p}, name, formURLs, usage)
}

// withKey places the option elsewhere in the configuration file.
func (o *option) withKey(key string) *option {
	o.key = key
	return o
}

// flagOnly keeps the option out of the configuration file.
func (o *option) flagOnly() *option { return o.withKey("") }

// withHelpDefault replaces the default in the help text.
func (o *option) withHelpDefault(text string) *option {
	o.helpDefault = text
	return o
}

// reloads says that the option may change while a member runs.
func (o *option) reloads() *option {
	o.reloadable = true
	return o
}

// reloadsFiles says that the files which the option names are read again when they change while a
// member runs.
func (o *option) reloadsFiles() *option {
	o.filesReloaded = true
	return o
}

// noEffect says that the option is accepted and why it changes nothing.
func (o *option) noEffect(why string) *option {
	o.inertReason = why
	return o
}
