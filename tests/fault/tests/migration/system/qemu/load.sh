# Runs fio and the stamper side by side on three disks, until the stamper is told to stop.
set -eu
mount -o ro /dev/vde /mnt
# A library of fio maps more memory than the guest has, and does not use it.
echo 1 >/proc/sys/vm/overcommit_memory
fio --max-jobs=4 --thread --offset=1M --size=4M --rw=randwrite --bsrange=4k-32k --ioengine=libaio --direct=1 --iodepth=8 --fsync=64 \
	--verify=crc32c --verify_backlog=16 --verify_fatal=1 --verify_state_save=0 --time_based --runtime=1d --output-format=terse \
	--name=vdb --filename=/dev/vdb --name=vdc --filename=/dev/vdc --name=vdd --filename=/dev/vdd >/run/fio 2>&1 &
fio=$!
for disk in vdb vdc vdd; do
	until read -r _ _ _ _ writes _ </sys/block/$disk/stat && [ "$writes" -gt 0 ]; do
		kill -0 $fio || { cat /run/fio; exit 1; }
		sleep 0.2
	done
done
/mnt/stamper /dev/vdb /dev/vdc /dev/vdd
kill $fio || true
# After a signal its exit status says nothing. Each job has a line with its error and the KiB that it has read to verify them.
wait $fio || true
awk -F';' '$1 == 3 && $5 == 0 && $6 > 0 { jobs++; kib += $6 } /verify|error/ { bad = 1 }
	END { if (bad || jobs != 3) exit 1; print "verified", kib }' /run/fio || { cat /run/fio; echo "failed: fio"; }
