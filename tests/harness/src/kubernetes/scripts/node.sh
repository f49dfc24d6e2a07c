#!/bin/sh
# Makes the node NUMBER of these namespaces or this guest, and starts containerd and the kubelet.
# The directory VAR becomes /var. Whatever else the node writes stays in its memory.
set -eu
number=$1 var=$2

mount -t tmpfs none /run
cd /run
mkdir upper work root
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work none root
cd root
mount --bind "$var" var
mount --rbind /dev dev
mount -t proc none proc
mount -t sysfs none sys
mount -t tmpfs none run
pivot_root . mnt
cd /var/lib/node
umount --lazy /mnt

hierarchies=$(grep -v '^0:' /proc/self/cgroup | cut -d : -f 2)
if [ -n "$hierarchies" ]; then
	mount -t tmpfs none /sys/fs/cgroup
	for options in $hierarchies; do
		directory=/sys/fs/cgroup/${options#name=}
		case $options in name=*) options=none,$options ;; esac
		mkdir "$directory"
		mount -t cgroup -o "$options" none "$directory"
	done
else
	# Only a group without processes can hand its controllers down.
	mount -t cgroup2 none /sys/fs/cgroup
	mkdir /sys/fs/cgroup/init
	for process in 1 $PPID $$; do
		[ "$process" = 0 ] || echo "$process" >/sys/fs/cgroup/init/cgroup.procs
	done
	sed 's/[^ ]*/+&/g' /sys/fs/cgroup/cgroup.controllers >/sys/fs/cgroup/cgroup.subtree_control
fi
mount --make-rshared /

# The kubelet insists on these settings, which hold for the whole machine. It is shown files.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
	kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
	file=$(mktemp -p /run)
	echo "${setting#*=}" >"$file"
	mount --bind "$file" "/proc/sys/${setting%=*}"
done

busybox hostname "node$number"
rm -f /etc/hosts /etc/resolv.conf /etc/machine-id
echo "127.0.0.1 localhost" >/etc/hosts
: >/etc/resolv.conf
printf '%032d\n' "$number" >/etc/machine-id
sed -i "s/token: admin/token: node$number/" kubeconfig
# An emulated node lacks some libraries of the programs. Its own come first in the search path.
cp usr/lib/* /usr/lib

ip route replace default via 192.0.2.1
mkdir /run/cni
cat >/run/cni/pods.conf <<JSON
{"cniVersion": "0.4.0", "name": "pods", "type": "ptp",
 "ipam": {"type": "host-local", "subnet": "10.244.$number.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}
JSON

start() {
	env -i PATH=/var/lib/node/usr/bin:/usr/sbin:/usr/bin:/sbin:/bin "$@" >"/var/log/$1.log" 2>&1 &
}
start containerd --config containerd.toml --log-level warn
timeout 120 sh -c 'until [ -S /run/containerd/containerd.sock ]; do sleep 0.2; done'

# containerd listens before it is ready, and a kubelet that comes too early exits.
for _ in $(seq 120); do
	start kubelet --config kubelet.yaml --kubeconfig kubeconfig --node-ip "192.0.2.1$number" \
		--housekeeping-interval 1m
	wait $! || true
	tail -n 1 /var/log/kubelet.log | grep -q 'server is not initialized yet' || break
	sleep 1
done &
