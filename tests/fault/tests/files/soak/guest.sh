# Mounts twice from $mds, starts the loads, and runs each line of its input.
set -eu
trap '[ $? = 0 ] || tail -n 20 a.log b.log' EXIT
modprobe fuse
busybox tar xf /dev/vdb
for mount in a b; do
	mkdir /mnt/$mount
	/run/spline-mount shared /mnt/$mount -o "mds=$mds,trust_dir=/run/trust,log=/run/$mount.log"
	for role in serve hold; do eval "${role}_$mount=$(pgrep -of "spline-mount $role shared /mnt/$mount")"; done
done

# Sets $children. pgrep would take seconds of the emulated processor.
list_children() {
	children=
	for task in /proc/$1/task/*; do
		more=
		read -r more 2>/dev/null <$task/children || true
		children="$children $more "
	done
}

# replace serve|hold MOUNT
replace() {
	[ $1 = serve ] && other=hold || other=serve
	eval "old=\$$1_$2 other=\$${other}_$2"
	list_children $other
	before=$children
	kill -9 $old
	while true; do
		list_children $other
		for child in $children; do
			case $before in *" $child "*) ;; *) eval "$1_$2=$child" && return ;; esac
		done
		sleep 0.1
	done
}

probes=0
probe() {
	echo $((probes += 1)) >/mnt/a/probe
	read -r seen </mnt/b/probe
	[ "$seen" = $probes ]
}

# Both mounts change one directory, so invalidations block.
names() {
	for line in 1 2 3; do echo $line; done >>"/mnt/$1/old-$1"
	mv "/mnt/$1/old-$1" "/mnt/$1/$1$round"
	seq 3 | cmp - "/mnt/$2/$1$round"
	rm "/mnt/$2/$1$round"
}

# The end of the file takes the direct path.
data() {
	head -c 300000 /dev/urandom >data
	dd if=data of=data bs=64K seek=16 count=4 conv=notrunc status=none
	dd if=data of=/mnt/a/data bs=64K conv=sparse status=none
	cmp data /mnt/b/data
}

# A reader on the same mount finds no zeros in its cached last page.
follow() {
	: >/mnt/a/log
	: >appending
	{ seq 100 | while read -r line; do echo $line; done >>/mnt/a/log; rm appending; } &
	{
		while [ -e appending ]; do if read -r line; then echo "$line"; else printf %s "$line"; fi; done
		cat
	} </mnt/a/log >followed
	wait $!
	seq 100 | cmp - followed
}

sql() { sqlite3 -bail -cmd '.timeout 170000' "/mnt/$1/db" "$2"; }
rows() {
	add="begin immediate; insert into t values ('$1'); commit"
	[ "$(sql "$1" "$add; select count(*) from t where mount = '$1'")" = $round ]
}

repeat() {
	trap 'echo "failed: $load"' EXIT
	round=0
	until [ -e stop ]; do
		round=$((round + 1))
		$load
	done
	trap - EXIT
	echo "$load: rounds=$round"
}

sql a 'create table t (mount)'
for load in 'names a b' 'names b a' data follow 'rows a' 'rows b'; do
	repeat &
	# Otherwise each new client would start with a small share of the emulated processors.
	busybox renice -n 10 -p $! >/dev/null
done
echo "mounted on $(uname -r)"
while read -r command; do
	eval "$command"
	echo "done"
done

touch stop
wait
[ "$(sql b 'pragma integrity_check')" = ok ]
umount /mnt/a /mnt/b
