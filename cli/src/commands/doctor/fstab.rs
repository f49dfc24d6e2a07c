//! The checks of the shared file systems in `/etc/fstab`. They make no call to a mount.

use super::findings::{Finding, Findings};
use std::fs;

const TYPES: [&str; 3] = ["spline", "fuse.spline", "fuseblk.spline"];

pub(super) fn check(findings: &mut Findings) {
    let read = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    let mounted = read("/proc/self/mounts");
    for line in entries(&read("/etc/fstab")) {
        let is_mounted = entries(&mounted).any(|it| is_same_place(it.dir, line.dir));
        findings.add("fstab", Ok(check_entry(&line, is_mounted)));
    }
}

/// A line of Spline in a table of mounts.
struct Entry<'a> {
    dir: &'a str,
    options: &'a str,
}

fn entries(table: &str) -> impl Iterator<Item = Entry<'_>> {
    table.lines().filter(|line| !line.trim_start().starts_with('#')).filter_map(|line| {
        let [_, dir, kind, rest @ ..] = &Vec::from_iter(line.split_whitespace())[..] else {
            return None;
        };
        TYPES.contains(kind).then(|| Entry { dir, options: rest.first().unwrap_or(&"") })
    })
}

/// The kernel lists a place without its symbolic links.
fn is_same_place(mounted: &str, written: &str) -> bool {
    let written = if written == "/" { written } else { written.trim_end_matches('/') };
    mounted == written || fs::canonicalize(written).is_ok_and(|real| real.as_os_str() == mounted)
}

fn check_entry(Entry { dir, options }: &Entry, is_mounted: bool) -> Finding {
    let has = |option| options.split(',').any(|it| it == option);
    let is_wanted = !has("noauto") && !has("x-systemd.automount");

    if !has("_netdev") && !has("noauto") {
        let text =
            format!("{dir} lacks _netdev, so a boot mounts it before the network, and fails");
        Finding::problem(text, "add _netdev to its options in /etc/fstab")
    } else if is_wanted && !is_mounted {
        let remedy =
            format!("mount {dir} says why; journalctl --boot has what it said at the boot");
        Finding::problem(format!("{dir} is in /etc/fstab, but is not mounted"), remedy)
    } else {
        Finding::ok(format!("{dir} is in /etc/fstab"))
    }
}

#[cfg(test)]
mod tests {
    use super::super::findings::Verdict;
    use super::*;

    #[test]
    fn a_line_without_netdev_and_a_failed_mount_are_problems() {
        let table = "# a /a spline\n/dev/sda /b ext4 defaults\nc /c spline defaults 0 0\n\
                     d /d spline ro,_netdev\ne /e fuse.spline noauto\nf\t/f\tspline";
        let problems = |is_mounted| {
            let is_problem = |it: &Entry| check_entry(it, is_mounted).verdict == Verdict::Problem;
            Vec::from_iter(entries(table).filter(is_problem).map(|it| it.dir))
        };
        assert_eq!(problems(true), ["/c", "/f"]);
        assert_eq!(problems(false), ["/c", "/d", "/f"]);
    }
}
