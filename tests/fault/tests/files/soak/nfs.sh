# Mounts from $mds, and exports that mount. With each version of NFS it then mounts the export, and
# runs lines of its input.
set -eu
trap '[ $? = 0 ] || tail -n 20 /run/a.log' EXIT
modprobe -a fuse nfsd nfsv3 nfsv4
busybox tar xf /dev/vdb
mkdir /mnt/a /mnt/nfs
/run/spline-mount shared /mnt/a -o "mds=$mds,trust_dir=/run/trust,log=/run/a.log"

# The guest's root is read-only.
mount --bind /run/nfs/etc /etc
mount -t tmpfs none /var
mount -t nfsd none /proc/fs/nfsd
mount -t fusectl none /sys/fs/fuse/connections
mkdir -p /var/lib/nfs
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
ln -s /run /var/run
ln -s /proc/mounts /etc/mtab
export PATH="/run/nfs/bin:$PATH" LD_LIBRARY_PATH=/run/nfs/lib

# As in the guide, but with the export as the root of NFS 4.
echo 0 >/proc/sys/fs/leases-enable
echo '/mnt/a 127.0.0.1(rw,fsid=0,mountpoint,no_subtree_check,no_root_squash)' >/etc/exports
rpcbind
exportfs -r
rpc.mountd
rpc.nfsd --grace-time 10 4
echo "exported on $(uname -r)"

# The server keeps the files of NFS 3 open until its table of exports is flushed. An inode that was
# just used outlives the first drop.
drop() {
	exportfs -f
	echo 3 >/proc/sys/vm/drop_caches
	echo 3 >/proc/sys/vm/drop_caches
}

find_client() {
	client=$(pgrep -of 'spline-mount serve shared /mnt/a')
}

# It starts no program: one that ends closes the written file, and so waits for the server too.
wait_for_blocked_call() {
	set -- /sys/fs/fuse/connections/*/waiting
	until read -r waiting <"$1" && [ "$waiting" -gt 0 ]; do :; done
}

# check STEP. It uses no absolute path of NFS, which the kernel would look up again after ESTALE.
check() {
	seq -f "$1-%g" 5000 >/run/part
	cat /run/part >&6
	head -n 5000 <&7 | cmp - /run/part
	[ "$(cat ../foreign)" = "$1" ]

	cat /run/part >new
	mv new "$1"
	seq "$1" >/run/names
	ls -v >/run/listed
	cmp /run/names /run/listed
	sync "$1"
}

# session VERSION PATH OPTIONS
session() {
	mount -i -t nfs -o "vers=$1,addr=127.0.0.1,proto=tcp,sec=sys,$3" "127.0.0.1:$2" /mnt/nfs
	(
		cd "/mnt/nfs/$1/far/below"
		exec 6>../../written 7<../../source
		while read -r command; do
			eval "$command"
			echo "done"
		done
	)
	ls /mnt/nfs/many >/run/listed
	cmp /mnt/nfs/names /run/listed
	umount /mnt/nfs
	echo "unmounted"
}

session 3 /mnt/a mountproto=tcp,nolock
session 4.2 / clientaddr=127.0.0.1

rpc.nfsd 0
exportfs -ua
until umount /mnt/a; do sleep 0.5; done
