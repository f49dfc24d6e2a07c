#!/bin/sh
# The script of an emulated node. Reads the node's number, and then one command from each line.
# In commands and answers, the byte 1 stands for a newline.
set -eu
read -r number

modprobe -a overlay nbd veth loop

# aws-lc seeds itself from CPU jitter, which takes so long here that a first TLS handshake times
# out. It asks the kernel instead where it finds this device. Privileged containers get it too.
mknod -m 444 /dev/sysgenid c 1 5

ip link set eth1 up
ip address add "192.0.2.1$number/24" dev eth1
mount -t ext4 -o noatime,noinit_itable /dev/vdb /mnt
sh /mnt/lib/node/node.sh "$number" /mnt
cd /
echo booted

while read -r line && [ "$line" != "shut down" ]; do
	status=0
	sh -ec "$(printf %s "$line" | tr '\1' '\n')" </dev/null >/run/output 2>&1 || status=$?
	printf 'status %s\n' "$status:$(tr '\n' '\1' </run/output | tr -c '\1\t -~' '?')."
done

# As systemd ends: all processes first, in no order and with 90 s, and then the file systems.
# containerd's shims stay as long as they are allowed to.
kill -s TERM -- -1 || true
for _ in $(seq 90); do
	pgrep spline >/dev/null || break
	sleep 1
done
kill -s KILL -- -1 || true
umount --all --read-only --types ext4,xfs || true
