# The initiator $host of the export $nqn. Runs each line of its input, and answers "ok".
# nvme-tcp may send from within the process that has made a request, which gets SIGPIPE if the connection has just broken.
trap '' PIPE
modprobe nvme-tcp
mount -t tmpfs none /etc/nvme
echo "$host" >/etc/nvme/hostnqn
cat /proc/sys/kernel/random/uuid >/etc/nvme/hostid

discover() { nvme discover -t tcp -a "$address" -s "$port" 2>&1; }
records() { discover | grep -c "subnqn: *$nqn" || true; }
connect_all() { nvme connect-all -t tcp -a "$address" -s "$port" --ctrl-loss-tmo -1 --reconnect-delay 1 "$@"; }

controllers() { cat /sys/class/nvme/*/state 2>/run/gone | xargs; }
live_controllers() { controllers | grep -o live | wc -l; }
paths() { cat /sys/class/nvme/*/nvme*n1/ana_state 2>/run/gone | sort | xargs; }
size() { blockdev --getsize64 "$disk"; }
disks() { find /dev -name 'nvme*n1' | wc -l; }
is() { [ "$($1)" = "$2" ]; }

# Waits until a function prints this.
await() {
	end=$(($(date +%s) + 90))
	until is "$@"; do
		[ "$(date +%s)" -lt $end ] || { echo "failed: $1 is '$($1)', not '$2'"; return 1; }
		sleep 0.2
	done
}

await_both_paths() {
	await controllers 'live live'
	await paths 'inaccessible optimized'
	await disks 1
	disk=$(find /dev -name 'nvme*n1')
}

# What administrators and their tools ask.
inspect() {
	nvme list >/run/out
	nvme list-subsys "$disk" >/run/out
	for command in id-ctrl id-ns ns-descs list-ns smart-log error-log fw-log ana-log flush; do
		nvme $command "$disk" >/run/out || echo "failed: nvme $command"
	done
}

# Linux shows the limits of atomic writes from 6.11 on. Before, they only cap the physical block size.
atomic_writes() {
	queue=/sys/block/${disk#/dev/}/queue
	grep -x 4096 "$queue/physical_block_size"
	if [ -e "$queue/atomic_write_unit_max_bytes" ]; then
		grep -x 16384 "$queue/atomic_write_unit_max_bytes"
		grep -x 16384 "$queue/atomic_write_boundary_bytes"
	fi
}

# 8 MiB from $1 MiB on, with the pattern $2.
region() {
	fio --name=region --filename="$disk" --offset="$1M" --size=8M --bs=64k --ioengine=libaio --direct=1 --iodepth=8 \
		--verify=pattern --verify_pattern="$2%o" --verify_fatal=1 --rw="$3" >/run/region 2>&1 || { cat /run/region; return 1; }
}

# One fio for all the time, so that every fault meets requests.
start_load() {
	prober /mnt/probe &
	prober=$!
	fio --minimal --directory=/mnt --size=32M --rw=randwrite --ioengine=libaio --direct=1 --time_based --runtime=1h \
		--verify=crc32c --verify_backlog=64 --verify_fatal=1 --exec_prerun='touch /run/loaded' \
		--name=small --bs=4k --iodepth=16 --name=large --bs=128k --iodepth=4 >/run/fio 2>&1 &
	writer=$!
	until_true test -e /run/loaded
}

stop_load() {
	touch /run/stop
	wait $prober
	kill $writer
	wait $writer || true
	# Both jobs have no error, and have read.
	[ "$(grep -cE '^3;[^;]*;(small|large);0;0;[1-9]' /run/fio)" = 2 ] || { cat /run/fio; echo "failed: fio"; }
}

while read -r line; do
	eval "$line"
	echo ok
done
