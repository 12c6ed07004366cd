//go:build outages

package operator

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"

	"filippo.io/age"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

const (
	// home is the working directory of the operator on all machines.
	home         = "/mnt/operator"
	dataDir      = "/var/lib/dolmen/data"
	settingsFile = "/etc/dolmen/dolmen.env"
	archiveDir   = "/mnt/backups/dolmen/prod"
	keyFile      = "/etc/dolmen/cluster.key"
	rootPassword = "secret"

	// memoryLimit is that of the smallest machine that the manual recommends.
	memoryLimit = 512 << 20
	// diskSize is small, because a member gives the files of its log a sixteenth of the disk.
	diskSize = "256M"

	// quota is small, so that a few large values fill it.
	quota = 16 << 20
	// logEntries is the number of writes after which a member that has missed them needs a
	// snapshot.
	logEntries = 400
)

// machine is a machine of the site, with what the operator knows about it.
type machine struct {
	*site.Machine
	client  *client
	written atomic.Int64 // the number of keys that clients have tried to write here

	// isSpared is true while its writer pauses. ledger.writing guards it.
	isSpared bool
	// inUse is false once the operator has retired the machine.
	inUse bool
	// trouble is what a mishap has done to the machine, or nil.
	trouble *trouble
	// seen is the length of the journal when the operator last started the member.
	seen int
	// predicted is the verdict of check-config on the last start, until it is compared with that.
	predicted *prediction
	// survived is the length of the journal at the last checkSurvival.
	survived int
	// hasAuditGap is true if a slip may have sent lines of the audit log to the standard output.
	hasAuditGap bool
	// nameInFile is the name of the member while it runs with a configuration file.
	nameInFile string
}

// memberName returns the name of the machine's member. A successor has that of the lost member.
func (m *machine) memberName() string { return cmp.Or(m.nameInFile, readSettings(m)["NAME"], m.Name) }

// newLines returns what the member has logged since the operator last started it.
func (m *machine) newLines() string { return m.Journal()[m.seen:] }

func (m *machine) isRunning() bool {
	return m.Peek("systemctl show --property=ActiveState dolmen | grep -q =activating").Wait() == nil
}

// must types commands on a machine, and returns their output. They must all succeed.
func (o *operator) must(m *machine, commands string) string {
	o.t.Helper()
	if strings.Contains(commands, "\n") {
		commands = "set -e\n" + commands
	}
	job := m.Run(commands)
	if err := job.Wait(); err != nil {
		o.violate(goodAdvice, "on %s, this failed with %v:\n%s\n%s", m.Name, err, commands, job.Output())
	}
	return job.Output()
}

// start starts the members of machines, or restarts them. It first asks check-config.
func (o *operator) start(machines ...*machine) {
	for _, m := range machines {
		o.checkStart(m)
		predicted := o.predictStart(m)
		o.must(m, "systemctl stop dolmen")
		m.seen = len(m.Journal())
		m.predicted, predicted.from = &predicted, m.seen
		o.must(m, "systemctl start dolmen")
	}
}

// moveDataAway stops a member, and leaves it without a data directory.
func (o *operator) moveDataAway(m *machine) {
	o.must(m, fmt.Sprintf("systemctl stop dolmen\n[ ! -e %s ] || mv %[1]s %[1]s.%s", dataDir, o.newName("old")))
}

// tidyUp removes the directories that the operator has moved away, and ends all shells.
func (o *operator) tidyUp() {
	for _, m := range o.members {
		o.must(m, "rm -rf "+dataDir+".*")
		o.site.Must("log_out " + m.Name)
	}
}

// retire turns a machine off for good.
func (o *operator) retire(m *machine) {
	o.must(m, "systemctl crash dolmen; rm -rf /var/lib/dolmen/*")
	m.inUse, m.trouble = false, nil
	o.members = without(o.members, m)
}

// without returns the machines of all that are not among some.
func without(all []*machine, some ...*machine) []*machine {
	return slices.DeleteFunc(slices.Clone(all), func(m *machine) bool { return slices.Contains(some, m) })
}

// settings are the variables of dolmen.env, by their names without "DOLMEN_".
type settings map[string]string

// readSettings returns the settings that a machine has.
func readSettings(m *machine) settings {
	s := settings{}
	for _, match := range regexp.MustCompile(`(?m)^DOLMEN_(\w+)=(.*)$`).FindAllStringSubmatch(m.Settings(), -1) {
		s[match[1]] = match[2]
	}
	return s
}

// writeCommand returns the command that writes the settings to dolmen.env.
func (s settings) writeCommand() string {
	var text strings.Builder
	for _, name := range slices.Sorted(maps.Keys(s)) {
		if s[name] != "" {
			fmt.Fprintf(&text, "DOLMEN_%s=%s\n", name, s[name])
		}
	}
	return fmt.Sprintf("cat >%s <<\\END\n%sEND", settingsFile, text.String())
}

// configure gives a machine the settings of all parts. Later parts win, and an empty value removes
// a setting.
func (o *operator) configure(m *machine, parts ...settings) {
	all := settings{}
	for _, part := range parts {
		maps.Copy(all, part)
	}
	o.must(m, all.writeCommand())
}

// tuning returns the settings that only make the test quick. Every member has them.
func tuning() settings {
	return settings{
		"SNAPSHOT_COUNT": fmt.Sprint(logEntries / 4), "SNAPSHOT_CATCHUP_ENTRIES": fmt.Sprint(logEntries / 8),
		"BCRYPT_COST": "4", "MAX_WALS": "2",
	}
}

// commonSettings returns the settings that are equal on all members.
func (o *operator) commonSettings() settings {
	s := tuning()
	s["QUOTA_BACKEND_BYTES"] = fmt.Sprint(quota)
	if o.clusterKey {
		s["CLUSTER_KEY"] = keyFile
	}
	if o.hasOwnCA() {
		for side, prefix := range map[string]string{"": "/etc/dolmen/", "PEER_": "/etc/dolmen/peer-"} {
			s[side+"CERT_FILE"] = prefix + "member.crt"
			s[side+"KEY_FILE"] = prefix + "member.key"
			s[side+"TRUSTED_CA_FILE"] = prefix + "ca.crt"
			s[side+"CLIENT_CERT_AUTH"] = "true"
		}
	}
	if o.backup != noBackup {
		s["BACKUP_TO"] = "file://" + archiveDir
	}
	if o.backup == encryptedBackup {
		s["BACKUP_RECIPIENTS"], s["BACKUP_VERIFY_EVERY"] = o.recipient, "0"
	}
	if o.audit {
		s["AUDIT_LOG"] = "/var/log/dolmen/audit.log"
	}
	if o.replaceAfter {
		s["REPLACE_AFTER"] = "1m"
	}
	if o.replica {
		s["MAX_LEARNERS"] = "2"
	}
	maps.Copy(s, o.temporary)
	return s
}

// hasOwnCA reports whether the operator issues the certificates with OpenSSL.
func (s setup) hasOwnCA() bool { return s.tls && !s.clusterKey }

func (o *operator) url(host string, port int) string {
	if o.tls {
		return fmt.Sprintf("https://%s:%d", host, port)
	}
	return fmt.Sprintf("http://%s:%d", host, port)
}

// foundingSettings returns the settings with which a machine founds a cluster with others.
func (o *operator) foundingSettings(m *machine, founders []*machine) settings {
	var addresses, cluster []string
	for _, f := range founders {
		addresses = append(addresses, f.Address)
		cluster = append(cluster, f.Name+"="+o.url(f.Address, 2380))
	}
	if o.formation != byFlags {
		s := settings{"JOIN": strings.Join(addresses, ","), "EXPECT": fmt.Sprint(len(founders))}
		if !o.tls {
			s["INSECURE"] = "true"
		}
		return s
	}
	return settings{
		"NAME": m.Name, "INITIAL_CLUSTER": strings.Join(cluster, ","),
		"LISTEN_CLIENT_URLS": o.url("0.0.0.0", 2379), "ADVERTISE_CLIENT_URLS": o.url(m.Address, 2379),
		"LISTEN_PEER_URLS": o.url("0.0.0.0", 2380), "INITIAL_ADVERTISE_PEER_URLS": o.url(m.Address, 2380),
	}
}

// newMachine creates a machine with Dolmen and a certificate, but without settings. Clients begin
// to write to it at once.
func (o *operator) newMachine() *machine {
	m := &machine{Machine: o.site.NewMachine(), inUse: true}
	o.machines = append(o.machines, m)
	o.site.Must(fmt.Sprintf("shrink_machine %s %s %s\ninstall_program %[1]s current", m.Name, diskSize,
		harness.LimitMemory(o.t, memoryLimit)))
	o.t.Cleanup(func() { m.Peek("systemctl crash dolmen") }) // a control group must be empty at its removal

	// The pages tell the operator to export these variables.
	var profile []string
	if o.tls && len(o.machines) == 1 {
		o.createAuthority(m)
	}
	if o.clusterKey {
		o.must(m, "install -m 600 -o $(stat -c %u /var/lib/dolmen) "+o.keyDir+"/cluster.key "+keyFile)
		profile = append(profile, "DOLMEN_CLUSTER_KEY="+keyFile)
	}
	if o.hasOwnCA() {
		o.issueCertificate(m)
		profile = append(profile, "ETCDCTL_CACERT=ca.crt", "ETCDCTL_CERT=client.crt", "ETCDCTL_KEY=client.key")
	}
	if o.users {
		profile = append(profile, "ETCDCTL_USER=root:"+rootPassword)
	}
	if len(profile) > 0 {
		o.must(m, "echo export "+strings.Join(profile, " ")+" >/etc/dolmen/profile")
	}

	m.client = o.dial(m, o.loginAs("root", rootPassword, operatorCertificate))
	o.startWriter(m)
	return m
}

// createAuthority creates the authorities, and the certificates of the operator and the
// application, with the commands of cluster.md or certificates.md.
func (o *operator) createAuthority(m *machine) {
	if o.clusterKey {
		issue := fmt.Sprintf("dolmen certs client --cluster-key=%s/cluster.key --out-dir=%[1]s ", o.keyDir)
		o.must(m, "mkdir -p "+o.keyDir+"\ndolmen certs create "+o.keyDir+"/cluster.key\n"+
			issue+operatorCertificate+"\n"+issue+"--no-user "+appCertificate)
		return
	}

	blocks := o.readBlocks("certificates.md", "Issue certificates")
	o.must(m, blocks[0])
	// With the common name root, the certificate would make the password needless.
	o.must(m, strings.Replace(blocks[2], "/CN=root", "/CN=operator", 1))
	o.must(m, strings.NewReplacer("/CN=root", "/O=app", "client.", appCertificate+".").Replace(blocks[2]))
}

// issueCertificate gives a machine new certificates with the commands of certificates.md.
func (o *operator) issueCertificate(m *machine) {
	command := strings.NewReplacer("/CN=a", "/CN="+m.Name, "IP:127.0.0.1", "IP:127.0.0.1,IP:"+m.Address,
		"-keyout a.key -out a.crt", "-keyout member.key -out member.crt",
		"-keyout peer-a.key -out peer-a.crt", "-keyout peer-member.key -out peer-member.crt",
	).Replace(o.readBlocks("certificates.md", "Issue certificates")[1])
	o.must(m, command+
		"\ninstall -m 644 member.key member.crt ca.crt peer-member.key peer-member.crt peer-ca.crt /etc/dolmen")
}

// readSection returns the text below a heading of the second level.
func (o *operator) readSection(page, heading string) string {
	_, section, found := strings.Cut(o.pages[page], "\n## "+heading+"\n")
	require.True(o.t, found, "%s has no heading %q", page, heading)
	section, _, _ = strings.Cut(section, "\n## ")
	return section
}

// readBlocks returns the blocks of commands below a heading of the second level.
func (o *operator) readBlocks(page, heading string) (blocks []string) {
	for _, match := range regexp.MustCompile("(?s)```sh\n(.*?)\n```").
		FindAllStringSubmatch(o.readSection(page, heading), -1) {
		blocks = append(blocks, match[1])
	}
	return blocks
}

// install forms the cluster of the set-up, and opens its doors.
func (o *operator) install() {
	o.site.Must("add_program current " + site.Quote(*programFlag))
	if o.backup == encryptedBackup {
		identity, err := age.GenerateX25519Identity()
		require.NoError(o.t, err)
		o.recipient = identity.Recipient().String()
		o.site.Must(fmt.Sprintf("echo %s >%s/key.txt", identity, home))
	}
	o.formCluster()

	// From now on, each step meets credentials that must not work.
	o.tendDoors()
	for _, name := range slices.Sorted(maps.Keys(o.listWays())) {
		o.withdraw(o.admit(name))
	}
}

// formCluster starts the members of the set-up on new machines, and adds the users.
func (o *operator) formCluster() {
	founders := o.setup.members
	if o.formation == byGrowth {
		founders = 1
	}
	for range founders {
		o.members = append(o.members, o.newMachine())
	}
	if o.ranAlone {
		o.runAlone()
	}
	for _, m := range o.members {
		o.configure(m, o.commonSettings(), o.foundingSettings(m, o.members))
	}
	o.start(o.members...)
	if o.ranAlone {
		o.dropSingleClusters()
	}
	o.awaitServing(o.members...)
	require.Contains(o.t, o.members[0].newLines(), fmt.Sprint(`"control-group-limit":`, memoryLimit),
		"members derive their budget from the limit")
	if o.ranAlone && founders == 1 {
		o.updatePeerURL(o.members[0])
	}

	if o.formation == byFlags { // as etcd-flags.md says
		for _, m := range o.members {
			o.must(m, "echo DOLMEN_INITIAL_CLUSTER_STATE=existing >>"+settingsFile)
		}
	}
	if o.users {
		o.must(o.members[0], "(\nunset ETCDCTL_USER\ndolmen ctl user add root:"+rootPassword+
			"\ndolmen ctl user grant-role root root\ndolmen ctl auth enable\n)")
		o.must(o.members[0], addApp)
	}
	if more := o.setup.members - founders; more > 0 {
		o.addMachines(more)
	}
}

// runAlone starts each member once without settings.
func (o *operator) runAlone() {
	o.start(o.members...)
	for _, m := range o.members {
		o.await(goodAdvice, func() error {
			if !strings.Contains(m.newLines(), readyLine) {
				return fmt.Errorf("%s does not start without settings", m.Name)
			}
			return nil
		})
		o.must(m, "systemctl stop dolmen")
	}
}

// movePattern finds the command that moves a data directory away in a log.
const movePattern = "`(mv [^`]*)`"

// dropSingleClusters follows the logs of members that refuse the directories of runAlone.
func (o *operator) dropSingleClusters() {
	for _, m := range o.members {
		if !o.awaitStartOrRefusal(m) {
			o.requireAdvice(m.Name+"'s log", m.newLines(), movePattern)
			o.must(m, lastMatch(movePattern, m.newLines()))
			o.start(m)
		}
	}
	o.checkOneCluster()
}

// updatePeerURL gives the only member an address that others can reach, as members.md says.
func (o *operator) updatePeerURL(m *machine) {
	list, err := o.listMembers()
	require.NoError(o.t, err)
	if url := o.url(m.Address, 2380); !slices.Contains(list[0].PeerURLs, url) {
		o.must(m, fmt.Sprintf("(unset ETCDCTL_USER; dolmen ctl member update %x --peer-urls=%s)", list[0].ID, url))
	}
}

// awaitStartOrRefusal reports whether a member that was just started serves clients. It returns
// false if the member has refused to start.
func (o *operator) awaitStartOrRefusal(m *machine) (serves bool) {
	o.await(goodAdvice, func() error {
		lines := m.newLines()
		serves = strings.Contains(lines, readyLine)
		if !serves && !strings.Contains(lines, "systemd: the member exited") {
			return fmt.Errorf("%s neither serves clients nor exits", m.Name)
		}
		return nil
	})
	if !serves {
		o.site.Note("%s has refused to start: %s", m.Name,
			lastMatch(errorPattern, m.newLines()))
	}
	return serves
}

// requireAdvice checks that a text tells the operator what the test is going to do.
func (o *operator) requireAdvice(source, text, pattern string) {
	o.t.Helper()
	if !regexp.MustCompile(pattern).MatchString(text) {
		o.violate(goodAdvice, "%s should say %q, but says:\n%s", source, pattern, text)
	}
}
