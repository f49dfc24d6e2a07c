//! A guest has a mount of its host by virtio-fs, started as `spline fs virtiofs` prints it.

use crate::fixture::{Fixture, spline};
use anyhow::{Context, Result};
use rustix::process::Signal;
use spline_fault::eventually;
use spline_harness::MountProcess::{Client, Holder};
use spline_harness::guest::Machine;
use spline_harness::{Guest, Process, rounds};

const ROUND_CYCLES: usize = 5;

/// Builds a tree again and again, and checks it past the guest's cache.
const SCRIPT: &str = r#"
# Only its ACL lets this user read the file.
setpriv --reuid 65534 --regid 65534 --clear-groups cat /mnt/private
build() {
    rm -rf /mnt/tree /run/tree
    for dir in 1 2 3; do
        mkdir -p /run/tree/$dir
        for file in 1 2 3 4; do head -c $((dir * file * 999)) /dev/urandom >/run/tree/$dir/$file; done
        ln -s ../1/1 /run/tree/$dir/link
    done
    head -c 3M /dev/urandom >/run/tree/large
    cp -a /run/tree /mnt/new
    dd if=/run/tree/large of=/mnt/new/large bs=1M conv=fsync status=none
    mv /mnt/new /mnt/tree
    echo 3 >/proc/sys/vm/drop_caches
    diff -r /run/tree /mnt/tree
}
{ until [ -e /run/stop ]; do build; echo built; done; } &
read -r _
touch /run/stop
wait $!
(cd /run/tree && find . -type f -exec sha256sum {} +) >/mnt/sums
umount /mnt
"#;

#[test]
fn a_guest_builds_and_verifies_a_tree_while_client_and_server_are_killed() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let dir = fixture.directory("guest")?;
    dir.shell("touch $A/private; chmod 600 $A/private; setfacl -m u:65534:r $A/private")?;
    let socket = dir.local.join("socket");
    let line = format!("fs virtiofs {} --socket {}", dir.a.display(), socket.display());
    let printed = spline(&fixture.cluster, &line)?;
    let words = |name: &str| serde_json::from_value::<Vec<String>>(printed[name].clone());

    let daemon = words("virtiofsd")?;
    let (program, arguments) = daemon.split_first().context("no program")?;
    let arguments = arguments.iter().map(Into::into).collect();
    let mut daemon = Process::new("virtiofsd", program.into(), arguments, &dir.local);
    daemon.start()?;
    eventually("virtiofsd", || Ok(socket.exists()))?;

    let machine = Machine { more: words("qemu")?, ..Machine::new([]) };
    let script = format!("set -eu\nmodprobe virtiofs\n{}{SCRIPT}", words("guest")?.join(" "));
    let mut guest = Guest::start(&dir.local, "virtio-fs", &machine, &script)?;
    for _ in 0..rounds(1) * ROUND_CYCLES {
        guest.wait_for("built")?;
        fixture.a.replace(Client, Signal::KILL)?;
        fixture.a.replace(Holder, Signal::KILL)?;
        fixture.server.restart()?;

        guest.wait_for("built")?;
        fixture.server.kill9()?;
        fixture.a.replace(Client, Signal::KILL)?;
        fixture.server.start()?;
    }

    guest.tell("stop")?;
    println!("trees={}", guest.finish()?.len());
    dir.shell("cd $B/tree; sha256sum --check --quiet ../sums")?;
    eventually("virtiofsd to end", || Ok(!daemon.is_running()?))?;
    fixture.finish()
}
