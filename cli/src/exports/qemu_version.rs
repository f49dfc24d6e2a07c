//! Finds the version of this host's QEMU, because the option for reconnecting has changed.
//!
//! Called by `vhost`, and by `libvirt` to ask virsh. Sources: QEMU's lists of deprecated and of
//! removed features.

use crate::ui::wait::Wait;
use std::io::Read;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Other names of the program in distributions, besides `qemu-system-…`.
const PROGRAMS: [&str; 3] = ["kvm", "qemu-kvm", "/usr/libexec/qemu-kvm"];
/// Longest wait for QEMU's version. QEMU needs about 50 ms, and the user waits.
pub(crate) const LIMIT: Duration = Duration::from_secs(2);

/// A version of QEMU: major and minor.
pub(crate) type Version = (u32, u32);

/// Returns the installed version; `None` if there is no QEMU, or it does not answer.
pub(crate) fn installed() -> Option<Version> {
    let usual = format!("qemu-system-{}", std::env::consts::ARCH);
    let mut programs = std::iter::once(usual.as_str()).chain(PROGRAMS);
    programs.find_map(|program| version_of(Command::new(program).arg("--version"), LIMIT))
}

/// The option of `-chardev socket` for reconnecting after a second. Before 9.2 it was only
/// available in seconds, since 10.2 only in milliseconds.
pub(crate) fn reconnect(version: Option<Version>) -> &'static str {
    match version {
        Some(version) if version >= (9, 2) => "reconnect-ms=1000",
        _ => "reconnect=1",
    }
}

fn version_of(command: &mut Command, limit: Duration) -> Option<Version> {
    parse(&output_of(command, limit)?)
}

/// The few lines that a program prints; `None` if it is missing, or has not ended after `limit`.
pub(crate) fn output_of(command: &mut Command, limit: Duration) -> Option<String> {
    let mut child =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    let wait = Wait::at_most(limit);
    // The output is short enough for the pipe's buffer.
    while matches!(child.try_wait(), Ok(None)) {
        if !wait.goes_on_blocking() {
            let _ = child.kill();
            let _ = child.wait();
            return None;
        }
    }
    let mut said = String::new();
    child.stdout.take()?.read_to_string(&mut said).ok()?;
    Some(said)
}

/// Parses `QEMU emulator version 7.2.22 (Debian …)`.
fn parse(said: &str) -> Option<Version> {
    numbers(said.split_once("version ")?.1)
}

/// Parses `7.2.22`.
pub(crate) fn numbers(version: &str) -> Option<Version> {
    let mut numbers = version.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(script: &str) -> Option<Version> {
        version_of(Command::new("sh").args(["-c", script]), Duration::from_millis(500))
    }

    #[test]
    fn each_version_gets_what_it_takes() {
        assert_eq!(said("echo 'QEMU emulator version 7.2.22 (Debian 1:7.2+dfsg-7)'"), Some((7, 2)));
        assert_eq!(said("echo 'QEMU emulator version 10.2.0-rc1'"), Some((10, 2)));
        let options = [(7, 2), (9, 1), (9, 2), (10, 1), (10, 2), (11, 0)]
            .map(|version| reconnect(Some(version)));
        let (seconds, milliseconds) = ("reconnect=1", "reconnect-ms=1000");
        assert_eq!(
            options,
            [seconds, seconds, milliseconds, milliseconds, milliseconds, milliseconds]
        );
    }

    #[test]
    fn one_that_is_missing_or_hangs_holds_nobody_up() {
        assert_eq!(said("exec sleep infinity"), None);
        assert_eq!(said("echo something else"), None);
        assert_eq!(version_of(&mut Command::new("/no/such/qemu"), LIMIT), None);
        assert_eq!(reconnect(None), "reconnect=1");
    }
}
