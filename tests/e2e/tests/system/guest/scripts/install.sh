# Installs Spline into the Debian root of guest-image, with a volume that is mapped and mounted at boot. $1: a copy of the root, which is
# changed. $2: the directory of guest-image tools, for the kernel's module. $3: the repository. $4: the programs under test.
truncate -s +250M "$1"
e2fsck -fp "$1" >/dev/null
resize2fs "$1" 2>/dev/null
root=$(mktemp -d) tools=$(mktemp -d)
trap 'umount "$root" "$tools" 2>/dev/null; rmdir "$root" "$tools"' EXIT
mount -o loop "$1" "$root"
mount -o loop,ro "$2/tools.ext4" "$tools"

mkdir "$1.stripped"
for program in $(sed -n 's/^BINARIES = //p' "$3/Makefile"); do
	strip -o "$1.stripped/$program" "$4/$program"
done
make --silent --directory "$3" install DESTDIR="$root" PREFIX=/usr BIN_DIR="$1.stripped"
rm -r "$1.stripped"
module=$(cd "$tools" && find lib/modules -name nbd.ko)
install -D "$tools/$module" "$root/$module"
kernel=${module#lib/modules/}
depmod -b "$root" "${kernel%%/*}"

# The gateway is on the way of the data, as for a volume of the cluster.
cat >"$root/etc/spline/gateway.toml" <<CONFIG
mds = []
file_roots = ["/var/lib/spline/images"]
lend_files = false
CONFIG
images=$root/var/lib/spline/images
mkdir -p "$images" "$root/srv/data" "$root/files"
echo "kept since before the boot" >"$root/files/note"
truncate -s 64M "$images/data"
mkfs.ext4 -q -d "$root/files" "$images/data"
echo 'Z /var/lib/spline/images - spline spline -' >"$root/etc/tmpfiles.d/images.conf"
echo 'file:/var/lib/spline/images/data /dev/nbd3' >"$root/etc/spline/nbdtab"
echo '/dev/spline/file:/var/lib/spline/images/data /srv/data ext4 _netdev 0 2' >>"$root/etc/fstab"
systemctl --quiet --root="$root" enable spline-gateway.socket spline-gateway.service spline-nbdtab.service
sed -i 's/--until-stuck 1min/--until-stuck 5s/' "$root/usr/lib/systemd/system/spline-nbd-shutdown.service"
