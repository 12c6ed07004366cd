# A site is a network of machines on which Dolmen is installed as docs/install.md says. Each machine
# has its own network, host name, /etc/dolmen and /var/lib/dolmen. All machines share /mnt.
#
# Load this file as root into a bash with its own network, mounts and processes:
#
#     unshare --net --mount --pid --fork --mount-proc bash
#
# The site changes nothing outside these namespaces, and ends with that shell.

SITE=/run/site
MEMBER_USER=65532

# create_site TOOLS creates the network. TOOLS is the directory of this file.
create_site() {
	if [ "$(ip -oneline link | wc -l)" != 1 ]; then
		echo "this shell has no network namespace of its own" >&2
		return 1
	fi

	mount -t tmpfs site /run
	mkdir -p $SITE/{programs,etc/upper,etc/work}
	install "$1/systemctl" $SITE/programs/systemctl

	# The machines need mount points that the host does not have.
	mount -t overlay etc -o lowerdir=/etc,upperdir=$SITE/etc/upper,workdir=$SITE/etc/work /etc
	for dir in /var/lib /var/log /mnt; do
		mount -t tmpfs site $dir
	done
	mkdir -p /etc/dolmen /var/lib/dolmen /var/log/dolmen /mnt/operator
	install -d -o $MEMBER_USER -g $MEMBER_USER /mnt/backups /mnt/backups/dolmen

	ip link set lo up
	ip link add name bridge type bridge
	ip address add 192.0.2.254/24 dev bridge
	ip link set bridge up
}

# add_program VERSION FILE makes a version of Dolmen available to install_program.
add_program() {
	install "$2" "$SITE/programs/$1"
}

# create_mount_namespace FILE creates a mount namespace, and binds it to a file.
#
# Linux binds only a namespace with a higher ID than the caller's. In 6.18, IDs rise only for each
# CPU, so this is sure to work only on the CPU that created the caller's namespace.
create_mount_namespace() {
	local cpu error
	for cpu in $(seq 0 $(($(nproc --all) - 1))); do
		error=$(taskset -c "$cpu" unshare --mount="$1" true 2>&1) && return
	done
	echo "$error" >&2
	return 1
}

# create_machine NAME ADDRESS creates a machine with an empty disk, and without Dolmen.
create_machine() {
	local dir=$SITE/$1
	mkdir -p "$dir"/{etc,bin}
	install -d -o $MEMBER_USER -g $MEMBER_USER "$dir/log"
	touch "$dir"/{net,uts,mount,shell,etc/dolmen.env,log/journal}
	ln -s $SITE/programs/systemctl "$dir/bin/systemctl"

	unshare --net="$dir/net" --uts="$dir/uts" true
	create_mount_namespace "$dir/mount"
	nsenter --uts="$dir/uts" --mount="$dir/mount" sh -ec "
		hostname $1
		mount --bind $dir/etc /etc/dolmen
		mount --bind $dir/log /var/log/dolmen
		mount --bind $dir/bin /usr/local/bin
		mount -t tmpfs -o size=768m,mode=0700,uid=$MEMBER_USER,gid=$MEMBER_USER disk /var/lib/dolmen"

	ip link add name "$1" type veth peer name eth0 netns "$dir/net"
	ip link set dev "$1" master bridge up
	on "$1" "ip link set lo up && ip link set eth0 up && ip address add $2/24 dev eth0"
}

# shrink_machine NAME DISK_SIZE CGROUP_PROCS gives a new machine a small disk, and lets its member join
# a control group. The disk has ext4, because files in a tmpfs would count as the member's memory.
shrink_machine() {
	local image
	image=$(mktemp)
	truncate --size="$2" "$image"
	mkfs.ext4 -q -m 0 -O ^has_journal -E root_owner=$MEMBER_USER:$MEMBER_USER "$image"
	on "$1" "mount -o loop,nobarrier $image /var/lib/dolmen && rmdir /var/lib/dolmen/lost+found && chmod 700 /var/lib/dolmen"
	rm "$image"
	ln -s "$3" "$SITE/$1/log/cgroup.procs"
}

# install_program NAME VERSION installs Dolmen on a machine. A running member keeps its program.
install_program() {
	ln -sf "$SITE/programs/$2" "$SITE/$1/bin/dolmen"
}

# on NAME COMMANDS types commands into the shell of root on a machine. Like a person, it goes on
# after a failure, and returns the status of the last command. The shell keeps its functions and
# exported variables until log_out. All machines have the same working directory.
on() {
	local dir=$SITE/$1
	nsenter --net="$dir/net" --uts="$dir/uts" --mount="$dir/mount" --wdns=/mnt/operator \
		env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/mnt/operator \
		bash -c '
			. /etc/dolmen/profile 2>/dev/null
			. "$0/shell"
			eval "$1"
			status=$?
			{ declare -px; declare -f; } >"$0/shell.$$" && mv "$0/shell.$$" "$0/shell"
			exit $status' "$dir" "$2"
}

# log_out NAME... ends the shells on machines.
log_out() {
	local name
	for name; do
		: >"$SITE/$name/shell"
	done
}
