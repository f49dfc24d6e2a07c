#!/bin/sh
# Runs the node NUMBER in new namespaces and control groups until SIGTERM, and then removes those.
# DIR is the cluster's directory. The caller has entered the node's network.
set -eu
number=$1 dir=$2
var=$dir/node$number

# Nodes share the files that nobody changes.
cp -al "$dir/var" "$var"
(cd "$dir/var" && find . -name '*.db' -exec cp --remove-destination --parents -t "$var" '{}' +)

# Version 1 has a hierarchy for each controller. The limits of this process keep applying there.
groups=$(sed -n "s,^[1-9][0-9]*:\(name=\)\?\(.*\):,/sys/fs/cgroup/\2,p" /proc/self/cgroup)
groups=$(echo "${groups:-/sys/fs/cgroup}" | sed "s,/*$,/${dir##*/}-node$number,")

remove() {
	trap '' TERM INT
	[ -z "${!:-}" ] || kill -KILL $! || true
	for group in $groups; do
		# shellcheck disable=SC2016
		[ ! -d "$group" ] || timeout 30 sh -c \
			'until find "$0" -depth -type d -exec rmdir {} + 2>/dev/null; do sleep 0.1; done' "$group"
	done
}
trap remove EXIT
trap 'exit 0' TERM INT

for group in $groups; do
	mkdir "$group"
	if [ -f "$group/cpuset.memory_pressure" ]; then
		for file in cpuset.cpus cpuset.mems; do cat "$group/../$file" >"$group/$file"; done
	fi
done

# The shell that is left as process 1 collects the orphans.
(
	for group in $groups; do echo 0 >"$group/cgroup.procs"; done
	# shellcheck disable=SC2016
	exec unshare --mount --uts --ipc --cgroup --pid --kill-child \
		sh -ec 'sh "$0/lib/node/node.sh" "$1" "$0"; echo booted; sleep infinity' "$var" "$number"
) &
echo $! >"$var.pid"
wait $!
