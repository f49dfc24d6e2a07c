# Mounts three times from $mds, and runs the test $test on these mounts.
set -eu
trap '[ $? = 0 ] || tail -n 20 a.log b.log c.log' EXIT
modprobe fuse
busybox tar xf /dev/vdb
for mount in a b c; do
	mkdir /mnt/$mount
	/run/spline-mount shared /mnt/$mount -o "mds=$mds,trust_dir=/run/trust,log=/run/$mount.log"
done
echo "mounted on $(uname -r)"

# Otherwise each new client would start with a small share of the emulated processors.
nice -n 10 /run/checker --exact "$test" --nocapture
echo unmounted
