#!/bin/sh
# Builds a Debian machine with systemd, Docker and an NFS server, none of whose services starts by itself:
#
#   disk.sh DIRECTORY   writes kernel, initrd and disk there, unless this version of the script has written them already
#
# Debian's etcd-server lies in /opt/debs, and is not installed. The build takes 2 minutes of CPU time and 1 GB, and needs root.
set -eu
directory=$1 root=$1/root

! cmp -s "$0" "$directory/built-by" || exit 0
rm -rf --one-file-system "$root" "$directory/built-by" "$directory/disk"
mkdir -p "$directory"

# The initrd has only the modules for the disk, because the emulated machine would unpack the others for a minute.
packages=linux-image-amd64,initramfs-tools,zstd,systemd-sysv,udev,dbus,kmod,procps,iproute2,iptables,netbase,adduser
packages=$packages,curl,nfs-kernel-server,docker.io,docker-cli
# shellcheck disable=SC2016 # mmdebstrap runs the hooks with the root directory as $1
unshare --mount mmdebstrap --variant=apt --architectures=amd64 --include=$packages --dpkgopt=force-unsafe-io \
	--aptopt='APT::Get::Assume-Yes "true"' \
	--setup-hook='mkdir -p "$1/etc/initramfs-tools/conf.d" "$1/usr/share/initramfs-tools/modules.d" "$1/opt/debs" "$1/lab"
		echo MODULES=list >"$1/etc/initramfs-tools/conf.d/lab"
		printf "%s\n" virtio_pci virtio_blk ext4 crc32c_generic >"$1/usr/share/initramfs-tools/modules.d/lab"' \
	--customize-hook='cd "$1/opt/debs" && APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get download etcd-server' \
	trixie "$root"

echo a >"$root/etc/hostname"
printf '127.0.0.1 localhost\n127.0.1.1 a\n' >"$root/etc/hosts"
: >"$root/etc/resolv.conf"
: >"$root/etc/apt/sources.list"
echo 0123456789abcdef0123456789abcdef >"$root/etc/machine-id" # without one, the first boot enables every unit
printf '/dev/vda / ext4 defaults 0 0\nlab /lab 9p trans=virtio,msize=512000 0 0\n' >"$root/etc/fstab"

# /lab is a directory of the host, with the agent that runs the commands of a test.
cat >"$root/etc/systemd/system/lab.service" <<-END
	[Unit]
	RequiresMountsFor=/lab
	[Service]
	ExecStart=/bin/bash /lab/agent
	StandardOutput=journal+console
	IgnoreSIGPIPE=no
	[Install]
	WantedBy=multi-user.target
END
for target in multi-user timers sockets default getty; do
	rm -rf "$root/etc/systemd/system/$target.target.wants"
done
chroot "$root" systemctl enable lab.service remote-fs.target
chroot "$root" systemctl mask serial-getty@ttyS0.service getty-static.service ldconfig.service systemd-hwdb-update.service

cp "$root"/boot/vmlinuz-* "$directory/kernel"
cp "$root"/boot/initrd.img-* "$directory/initrd"
mke2fs -qF -t ext4 -E lazy_itable_init=0 -d "$root" "$directory/disk" 8G
rm -rf --one-file-system "$root"
cp "$0" "$directory/built-by"
