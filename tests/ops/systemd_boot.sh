#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# Runs in new namespaces: builds a root in memory, and becomes its systemd.
#
#     systemd_boot.sh FOLDER SHOWN...
#
# The root has /usr and each SHOWN folder read-only. Of this machine, it can change only FOLDER/host.
set -eu
folder=$1
shift
mount --make-rprivate /
mount -t tmpfs -o mode=755 root "$folder/root"
cd "$folder/root"
cp -a "$folder/files/." .
mkdir -p dev host nvme old proc run sys tmp var/tmp
chmod 1777 tmp var/tmp
for name in bin sbin lib lib64; do
    ln -s "usr/$name" "$name"
done
for shown in /usr /etc/alternatives "$@"; do
    mkdir -p ".$shown"
    mount --bind -o ro "$shown" ".$shown"
done
mount --bind "$folder/host" host

# systemd must not change the kernel's settings.
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 run run
mount -t tmpfs -o mode=755 dev dev
mkdir dev/pts
mkdir -m 1777 dev/shm
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
for device in null zero full random urandom tty; do
    touch "dev/$device"
    mount --bind "/dev/$device" "dev/$device"
done

pivot_root . old
umount -l /old
cd /
exec env -i container=other SYSTEMD_UNIT_PATH=/host/units SYSTEMD_GENERATOR_PATH=/none \
    SYSTEMD_ENVIRONMENT_GENERATOR_PATH=/none \
    /usr/bin/setpriv --bounding-set=-sys_time,-sys_module,-sys_rawio,-sys_boot,-syslog,-audit_control \
    /lib/systemd/systemd --unit=basic.target
