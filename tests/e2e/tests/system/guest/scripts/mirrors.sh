# A database on each of two disks. Transaction N goes to the first, and then to the second. So at any
# one point the first has as many transactions as the second, or one more.
if [ "$formats" = yes ]; then
	mkfs.ext4 -q /dev/vda
	mkfs.ext4 -q /dev/vdb
fi
for disk in vda vdb; do
	mkdir /run/$disk
	mount /dev/$disk /run/$disk
	umount /run/$disk
	e2fsck -fn /dev/$disk >/run/fsck 2>&1 || { cat /run/fsck; echo "failed: a broken file system"; }
	mount /dev/$disk /run/$disk
	sqlite3 /run/$disk/db "pragma journal_mode = wal; create table if not exists books (id integer primary key, note unique)" >/run/made
	found=$(sqlite3 /run/$disk/db "select (select * from pragma_integrity_check), count(*) = coalesce(max(id), 0) from books")
	[ "$found" = "ok|1" ] || echo "failed: disk=$disk found=$found"
done
first=$(sqlite3 /run/vda/db "select count(*) from books")
second=$(sqlite3 /run/vdb/db "select count(*) from books")
[ "$first" = "$second" ] || [ "$first" = $((second + 1)) ] || echo "failed: no one point: first=$first second=$second"
echo "found $second"

transactions() {
	echo "attach '/run/vdb/db' as second; pragma main.synchronous = full; pragma second.synchronous = full;"
	n=$second
	while [ ! -e /run/stop ]; do
		n=$((n + 1))
		echo "insert or ignore into main.books values ($n, randomblob(300));" \
			"insert into second.books values ($n, randomblob(300)); select $n;"
	done
}
echo "$second" >/run/committed
transactions | sqlite3 -bail /run/vda/db >>/run/committed || [ -e /run/stop ] || echo "failed: the database" &
while read -r word; do
	case $word in
	count) echo "committed $(($(wc -l </run/committed) - 1 + second))" ;;
	stop) break ;;
	esac
done
touch /run/stop
pkill sqlite3
wait
echo "ended $(sqlite3 /run/vdb/db "select count(*) from books")"
umount /run/vda /run/vdb
