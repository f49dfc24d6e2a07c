# Maps a file to a block device of this guest, with the programs on the first disk, and does with it what it is told.
mkdir -p /run/programs /run/images /run/spline
mount -o ro /dev/vda /run/programs
PATH=/run/programs:$PATH
volume=file:/run/images/disk
cat >/run/gateway.toml <<CONFIG
link_socket = "/run/spline/gateway.sock"
admin_socket = "/run/spline/admin.sock"
mds = []
file_roots = ["/run/images"]
# The gateway is on the way of the data, as for a volume of the cluster.
lend_files = false
CONFIG
# The status of a process that SIGKILL has ended.
killed=137
gateway() {
	{
		spline-gateway --config /run/gateway.toml >>/run/gateway.log 2>&1 ||
			[ $? = $killed ] || { tail /run/gateway.log; echo "failed: the gateway has ended"; }
	} &
	gateway=$!
}
# A new gateway refuses to start while the killed one still has the socket.
kill_gateway() {
	kill -9 "$(pgrep spline-gateway)"
	wait $gateway
}
fails() {
	if "$@" >/run/said 2>&1; then
		echo "failed: should have been refused: $*"
	fi
}
has_size() { [ "$(blockdev --getsize64 "$device")" = "$1" ]; }
is_listed() { spline nbd ls | grep -q "^$device .* $1 "; }

truncate -s 96M /run/images/disk
gateway
until_true test -S /run/spline/gateway.sock
started=$(date +%s%N)
device=$(spline nbd map $volume) || { cat /run/spline/nebd/*.log; echo "failed: map"; }
dd if="$device" of=/dev/null bs=4k count=1 iflag=direct 2>/run/dd
echo "took $((($(date +%s%N) - started) / 1000000)) ms"
echo "mapped $device $(blockdev --getsize64 "$device")"
[ "$(spline nbd map $volume)" = "$device" ] || echo "failed: mapped twice"
fails spline nbd map $volume /dev/nbd7
is_listed serving || echo "failed: not listed: $(spline nbd ls)"
mkfs.ext4 -q "$device"
mount "$device" /mnt
fails spline nbd unmap "$device"
grep -q "mounted at /mnt" /run/said || echo "failed: who uses it? $(cat /run/said)"
prober /mnt/probe &
prober=$!
write_and_verify_until_stopped /mnt 2 1 &
writer=$!
while read -r word rest; do
	case $word in
	nebd)
		kill -9 "$(pgrep --oldest -f -- --kept)"
		echo "killed nebd"
		;;
	gateway)
		kill_gateway
		gateway
		echo "killed gateway"
		;;
	away)
		kill_gateway
		echo "away"
		;;
	back)
		gateway
		echo "back"
		;;
	grow)
		truncate -s "$rest" /run/images/disk
		until_true has_size "$rest"
		resize2fs "$device" 2>/run/resize
		fstrim /mnt
		echo "grown $(df --output=size -B1 /mnt | tail -n 1)"
		;;
	stop) break ;;
	esac
done
touch /run/stop
wait $prober
wait $writer
umount /mnt
e2fsck -fp "$device" >/run/fsck || { cat /run/fsck; echo "failed: a broken file system"; }
spline nbd unmap $volume >/run/said 2>&1 || { cat /run/said; echo "failed: unmap"; }
[ ! -e "/sys/block/${device#/dev/}/pid" ] || echo "failed: still mapped"
[ "$(cat "/sys/block/${device#/dev/}/queue/io_timeout")" = 30000 ] || echo "failed: the next user gets another timer"
until_true sh -c '! pgrep spline-nebd && ! pgrep --runstates S,R spline-porter'
fails spline nbd unmap $volume
echo unmapped
