#!/bin/sh
# Boots systemd on a writable overlay of this machine's root: boot.sh NAME DIRECTORY FILES
# machines.py runs it as the first process of new namespaces. The overlay is in memory, at DIRECTORY, and gets the tree FILES.
set -eu
[ $$ -eq 1 ]
mount -t tmpfs layers "$2"
cd "$2"
mkdir upper work root
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work root root
cp -r --remove-destination "$3/." root
cd root

# The kernel's settings are those of the real machine, so they are read-only.
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sys sys
mount -t cgroup2 cgroup sys/fs/cgroup
mount -t tmpfs -o mode=755 run run
mount -t tmpfs -o mode=755 dev dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666 pts dev/pts
ln -s pts/ptmx dev/ptmx
mount -t tmpfs -o size=512m shm dev/shm
pivot_root . .
umount --lazy .
cd /

# None of the real machine's services may start. Without package lists, apt uses the installed versions.
rm -rf /etc/systemd/system/* /lib/systemd/system/*.wants /lib/systemd/system-generators /etc/fstab /etc/machine-id \
    /etc/star /var/lib/star /var/log/star /var/log/journal /var/lib/apt/lists/* /var/lib/man-db/auto-update
echo "$1" > /etc/hostname
systemd-machine-id-setup
systemctl add-wants multi-user.target systemd-journald.service dbus.service haproxy.service
exec env -i container=other setpriv --bounding-set=-sys_module,-sys_time,-sys_boot,-sys_rawio,-audit_control,-audit_read \
    /lib/systemd/systemd --unit=multi-user.target
