# Writes to the directory $1 until the file `stop` is there, and reads from $2, which is that
# directory on another mount. It runs in the local directory $3, and prints a line for each round.
set -euo pipefail
trap 'echo "failed: $BASH_COMMAND"' ERR
own=$1 other=$2
mkdir "$own" "$3"
cd "$3"

exec 3>"$own/locked" 4>>"$own/log" 5>"$own/unlinked" 6<"$other/log"
flock --nonblock 3
rm "$own/unlinked"

round=0
until [ -e stop ]; do
	round=$((round + 1))
	echo $round >&4
	sync /dev/fd/4
	read -r seen <&6
	[ "$seen" = $round ]

	echo $round >&5
	sync /dev/fd/5
	dd if=/dev/fd/5 iflag=direct bs=64K status=none | cmp - <(seq $round)

	# From the first MiB on, the data takes the direct path.
	head -c 64K /dev/urandom >block
	for file in data "$own/data"; do
		dd if=block of="$file" bs=64K seek=$((16 + round % 2)) conv=notrunc status=none
	done
	cmp data "$other/data"

	echo $round >"$own/new"
	mv "$own/new" "$own/renamed"
	[ "$(cat "$other/renamed")" = $round ]

	flock --nonblock --conflict-exit-code 0 "$other/locked" false
	echo "round $round"
	sleep 0.5
done

flock --unlock 3
flock --nonblock "$other/locked" true
seq $round | cmp - "$other/log"
