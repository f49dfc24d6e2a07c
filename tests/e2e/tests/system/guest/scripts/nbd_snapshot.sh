# Maps a snapshot of a cluster that runs in this guest, with the programs on the first disk.
mkdir -p /run/programs /run/cluster
mount -o ro /dev/vda /run/programs
mount -t tmpfs -o size=8G cluster /run/cluster
PATH=/run/programs:$PATH
spline dev --dir /run/cluster/dev --copysets 1 >/run/dev.out 2>&1 &
until grep -q SPLINE_MDS= /run/dev.out; do
	kill -0 $! || { cat /run/dev.out; echo "failed: no cluster"; }
	sleep 0.1
done
eval "$(grep SPLINE_MDS= /run/dev.out)"
has() { dd if="$device" bs=1M iflag=direct status=none | cmp - "/run/$1" || echo "failed: the device is not $1"; }

for name in old new; do
	head -c 1M /dev/urandom >/run/$name
	spline volume load /run/$name $name
	spline snapshot create $name@a
done
device=$(spline nbd map old@a)
[ "$(blockdev --getro "$device")" = 1 ] || echo "failed: a snapshot can be written"
has old

# Another snapshot gets the name, and a new nebd serves the device.
spline volume rename old older
spline volume rename new old
kill -9 "$(pgrep --oldest -f -- --kept)"
has old
spline nbd unmap "$device"
device=$(spline nbd map old@a)
has new
spline nbd unmap "$device"
echo unmapped
