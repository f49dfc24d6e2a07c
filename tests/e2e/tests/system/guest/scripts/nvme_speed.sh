# Measures one volume of a cluster in this guest through a portal, and through the kernel's target on /dev/nbdX, in turns.
# The programs are on the first disk.
mkdir -p /run/programs /run/cluster
mount -o ro /dev/vda /run/programs
mount -t tmpfs -o size=8G cluster /run/cluster
mount -t tmpfs none /etc/nvme
PATH=/run/programs:$PATH
modprobe -a nvme-tcp nvmet-tcp
mount -t configfs none /sys/kernel/config
host=nqn.2014-08.org.example:host
echo $host >/etc/nvme/hostnqn
cat /proc/sys/kernel/random/uuid >/etc/nvme/hostid

spline dev --dir /run/cluster/dev --copysets 1 >/run/dev.out 2>&1 &
until grep -qs SPLINE_MDS= /run/dev.out; do
	kill -0 $! || { cat /run/dev.out; echo "failed: no cluster"; }
	sleep 0.5
done
eval "$(grep SPLINE_MDS= /run/dev.out)"
spline-nvme --listen 127.0.0.1:4420 --mds "$SPLINE_MDS" --gateway-socket "$SPLINE_GATEWAY" 2>/run/portal &
until_true grep -qs 'knows this portal' /run/portal
head -c 16M /dev/urandom >/run/data
spline volume load /run/data disk

has_disk() { disk=$(find /dev -name 'nvme*n1') && [ -n "$disk" ]; }

measure() {
	until_true has_disk
	for job in randread:4k:1 randread:4k:32 randwrite:4k:1 randwrite:4k:32 read:1M:4 write:1M:4; do
		flags=$(echo $job | sed 's/:/ --bs=/; s/:/ --iodepth=/')
		fio --name=job --filename="$disk" --ioengine=libaio --direct=1 --time_based --runtime=3 --minimal --rw=$flags >/run/fio
		echo "result $1 $job $(awk -F ';' '{ print $8 + $49 }' /run/fio)"
	done
	nvme disconnect-all
}

portal() {
	eval "$(spline nvme export disk --allow $host --from 127.0.0.1/32 --no-secret | grep 'nvme connect')"
	measure portal
	spline nvme rm disk --force
}

nqn=nqn.2014-08.org.example:nvmet
cd /sys/kernel/config/nvmet
mkdir ports/1 subsystems/$nqn subsystems/$nqn/namespaces/1
echo 1 >subsystems/$nqn/attr_allow_any_host
for setting in trtype=tcp adrfam=ipv4 traddr=127.0.0.1 trsvcid=4421; do echo ${setting#*=} >ports/1/addr_${setting%=*}; done
ln -s "$PWD/subsystems/$nqn" ports/1/subsystems
namespace=$PWD/subsystems/$nqn/namespaces/1
cd /run

nvmet() {
	device=$(spline nbd map disk)
	printf %s "$device" >"$namespace/device_path"
	echo 1 >"$namespace/enable"
	nvme connect -t tcp -a 127.0.0.1 -s 4421 -n $nqn
	measure nvmet
	echo 0 >"$namespace/enable"
	spline nbd unmap "$device"
}

for _ in $(seq "$rounds"); do
	for target in nvmet portal portal nvmet; do $target; done
done
echo "result end"
