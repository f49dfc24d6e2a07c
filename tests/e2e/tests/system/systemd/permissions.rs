//! Permissions on a host: everybody may read, and root and the admin group may make changes.

use super::host::{self, GATEWAY};
use anyhow::ensure;
use spline_harness::Machine;

/// The two addresses of each server: the socket for users, and the port for programs.
const WAYS: [(&str, &str); 2] =
    [("/run/spline/mds.sock", "/run/spline/admin.sock"), ("127.0.0.1:6700", "127.0.0.1:6710")];
const MEMBER: &str = "alice";

fn as_user<'a>(user: &'a str, command: &str) -> Vec<&'a str> {
    // The strings of a command must live as long as the program. There are only a few.
    let words = command.split(' ').map(|word| &*word.to_owned().leak());
    ["-u", user, "--", "spline"].into_iter().chain(words).collect()
}

/// On a machine with a cluster that exports the volume `disk0`.
pub(crate) fn are_told_apart(machine: &Machine) -> anyhow::Result<()> {
    machine.run("useradd", &["--system", "--groups", "spline-admin", MEMBER])?;
    for (mds, admin) in WAYS {
        let ask = |user: &str, command: &str| machine.run("runuser", &as_user(user, command));
        for command in [
            format!("volume ls --mds {mds}"),
            format!("volume info disk0 --mds {mds}"),
            format!("cluster status --mds {mds}"),
            format!("gateway status --admin {admin}"),
        ] {
            ask("nobody", &command)?;
        }
        for (command, what) in [
            (format!("volume create mine 1G --mds {mds}"), "create a volume"),
            (format!("volume resize disk0 1G --mds {mds}"), "resize a volume"),
            (format!("volume rename disk0 mine --mds {mds}"), "rename a volume"),
            (format!("volume rm disk0 --yes --force --mds {mds}"), "delete a volume"),
            (format!("cluster rm 1 --lost --mds {mds}"), "give up a chunkserver"),
            (format!("cluster upgrade --mds {mds}"), "raise the cluster's level"),
            (format!("cluster scrub --mds {mds}"), "have all disks checked"),
            (format!("gateway upgrade --admin {admin}"), "upgrade the gateway"),
        ] {
            let said = machine.fails("runuser", &as_user("nobody", &command))?;
            let wanted = format!(
                "user nobody may not {what}: use sudo, or join group spline-admin: sudo usermod \
                 -aG spline-admin nobody"
            );
            ensure!(said.contains(&wanted), "{command}: {said}");
        }
        for user in [MEMBER, "root", "spline"] {
            ask(user, &format!("volume create theirs 1G --mds {mds}"))?;
            ask(user, &format!("volume rm theirs --yes --mds {mds}"))?;
        }
        let before = host::main_pid(machine, GATEWAY)?;
        ask(MEMBER, &format!("gateway upgrade --admin {admin}"))?;
        host::wait_for_another(machine, GATEWAY, &before)?;
        // The next process listens at the same addresses.
        ask("nobody", &format!("gateway status --admin {}", WAYS[0].1))?;
    }
    Ok(())
}
