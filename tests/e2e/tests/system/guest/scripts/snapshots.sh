# Keeps two databases busy on the first disk, one for each kind of journal. Meanwhile checks the clones that it is given.
mkfs.ext4 -q /dev/vda
mount /dev/vda /mnt
mkdir /run/clone
# Each transaction moves money between two accounts, and adds a numbered line to the books. The number is printed after the commit.
transactions() {
	echo "pragma synchronous = extra;"
	n=0
	while [ ! -e /run/stop ]; do
		n=$((n + 1))
		echo "begin; update accounts set money = money - $n where id = $((n * 7 % 500));" \
			"update accounts set money = money + $n where id = $((n * 13 % 500));" \
			"insert into books values ($n, randomblob(300)); commit; select $n;"
	done
}
for journal in wal delete; do
	sqlite3 /mnt/$journal.db "pragma journal_mode = $journal; create table books (id integer primary key, note unique);
		create table accounts (id integer primary key, money, note);
		insert into accounts select value, 0, randomblob(1000) from generate_series(0, 499)" >/run/made
	: >/run/$journal
	transactions | sqlite3 -bail /mnt/$journal.db >>/run/$journal || [ -e /run/stop ] || echo "failed: the database $journal" &
done
has_grown() { [ "$(wc -l <"/run/$1")" -gt "$2" ]; }
has_gone() { [ ! -e /dev/vdc ]; }
# The database $1 is sound, and has at least the first $2 transactions.
check() {
	found=$(sqlite3 "/run/clone/$1.db" "select (select * from pragma_integrity_check), (select sum(money) from accounts),
		count(*) = max(id), max(id) >= $2 from books")
	[ "$found" = "ok|0|1|1" ] || echo "failed: journal=$1 committed=$2 found=$found"
}
wal=0 delete=0
while read -r word; do
	case $word in
	count)
		until_true has_grown wal $wal
		until_true has_grown delete $delete
		wal=$(wc -l </run/wal) delete=$(wc -l </run/delete)
		echo "committed $((wal + delete))"
		;;
	check)
		until_true test -b /dev/vdc
		mount /dev/vdc /run/clone
		check wal $wal
		check delete $delete
		umount /run/clone
		e2fsck -fn /dev/vdc >/run/fsck 2>&1 || { cat /run/fsck; echo "failed: a broken file system"; }
		echo sound
		until_true has_gone
		;;
	stop) break ;;
	esac
done
touch /run/stop
pkill sqlite3
wait
umount /mnt
