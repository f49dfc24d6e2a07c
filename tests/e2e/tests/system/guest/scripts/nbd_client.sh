# Maps the export of the host at $port as /dev/nbd0, writes and verifies on it until it is told to stop, unmaps it.
modprobe nbd
# Linux needs a thread to read each connection. If it is slow to start them, it gives both connections to the rescuer of its work
# queue, which never gets to the second one. That happens in a few of a hundred starts of a busy emulated guest.
readers() { cat /proc/[0-9]*/comm 2>/run/gone | grep -c -- "$1+nbd0-recv\$" || true; }
has_readers() { [ "$(readers '')" = 2 ] || [ "$(readers nbd0-recv)" = 1 ]; }
is_free() { [ "$(readers '')" = 0 ] && [ ! -e /sys/block/nbd0/pid ]; }
while true; do
	nbd-client -C 2 -t 300 -N "$volume" 10.0.2.2 "$port" /dev/nbd0 >/run/client 2>&1 || { cat /run/client; exit 1; }
	until_true has_readers
	[ "$(readers '')" != 2 ] || break
	nbd-client -d /dev/nbd0 >/run/client 2>&1
	until_true is_free
done
echo "mapped $(blockdev --getsize64 /dev/nbd0)"
mkfs.ext4 -q /dev/nbd0
mount /dev/nbd0 /mnt
prober /mnt/probe &
prober=$!
write_and_verify_until_stopped /mnt 4 2 &
writer=$!
read -r _
touch /run/stop
wait $prober
wait $writer
umount /mnt
e2fsck -fp /dev/nbd0 >/run/fsck || { cat /run/fsck; echo "failed: a broken file system"; }
nbd-client -d /dev/nbd0 >/run/client 2>&1
[ "$(cat /sys/block/nbd0/size)" = 0 ] || echo "failed: still mapped"
echo unmapped
