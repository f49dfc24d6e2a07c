#!/bin/sh
# Fills ./var for the nodes, from the files of control_plane.sh and ./spline.tar.
set -eu
repository=$1 workload=$2
scripts=$(dirname "$0")

# Copies programs of this machine into ROOT/usr/bin, and their libraries into ROOT/usr/lib.
copy() {
	root=$1
	shift
	mkdir -p "$root/usr/bin" "$root/usr/lib"
	for name; do
		program=$(command -v "$name") || { echo "$name is missing" >&2; exit 1; }
		cp "$program" "$root/usr/bin"
		ldd "$program" 2>/dev/null | grep -o '/[^ ]*' | xargs -r cp -u -t "$root/usr/lib"
	done
}

node=var/lib/node
mkdir -p var/log var/tmp
ln -s ../run var/run
copy $node kubelet containerd containerd-shim-runc-v2 ctr runc \
	/usr/lib/cni/ptp /usr/lib/cni/host-local /usr/lib/cni/loopback
cp ca.crt tls.crt tls.key kubeconfig $node
cp "$scripts/node.sh" "$scripts/kubelet.yaml" "$scripts/containerd.toml" $node

copy workload busybox fio kubectl
for applet in $(busybox --list); do
	[ -e "workload/usr/bin/$applet" ] || ln -s busybox "workload/usr/bin/$applet"
done
ln -s usr/bin workload/bin
ln -s usr/lib workload/lib64
install -d -m 1777 workload/tmp
"$repository/packaging/oci-archive" workload.tar "$workload" \
	'["sh", "-c", "trap exit TERM; sleep inf & wait"]' workload

cat >import.toml <<TOML
version = 2
root = "$PWD/var/lib/containerd"
state = "$PWD/import"
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
grpc.address = "$PWD/import.sock"
TOML
containerd --config import.toml --log-level error &
timeout 60 sh -c 'until [ -S import.sock ]; do sleep 0.05; done'
for archive in spline.tar workload.tar; do
	ctr --address import.sock --namespace k8s.io images import $archive
	rm $archive
done
kill $!
wait
