//! The settings of a running nebd that its status file lacks. They are read from its command line,
//! or from the config that `spline` has written for its service, so a nebd of any build tells them.
//!
//! Called when an export is asked for that exists. Must not know what becomes of that export.

use super::nebd::status::ExportStatus;
use super::nebd::{Listen, NebdSpec};
use super::systemd_unit;
use crate::config_file;
use crate::flags::GATEWAY_SOCKET;
use std::fs;
use std::path::{Path, PathBuf};

/// What a nebd was started with.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct ProcessSettings {
    pub(super) shared: bool,
    gateway: PathBuf,
    user: Option<String>,
    threads: Option<u16>,
}

impl ProcessSettings {
    /// `None` if they can not be known: the process is hidden from this one, or has a config that
    /// somebody may have edited since.
    pub(super) fn of(export: &ExportStatus) -> Option<Self> {
        let line = fs::read_to_string(format!("/proc/{}/cmdline", export.pid)).ok()?;
        let words = Vec::from_iter(line.split('\0'));
        let Some(config) = flag(&words, "--config").map(Path::new) else {
            return Self::of_flags(&words, &export.volume);
        };

        let generated = [systemd_unit::DIR, spline_nbd_device::RUN_DIR].map(Path::new);
        if !generated.contains(&config.parent()?) {
            return None;
        }
        Self::of_config(&fs::read_to_string(config).ok()?, &export.volume)
    }

    fn of_flags(words: &[&str], volume: &str) -> Option<Self> {
        // The number of a process in another namespace means another process here.
        if flag(words, "--volume")? != volume {
            return None;
        }
        Some(Self {
            shared: words.contains(&"--shared"),
            gateway: flag(words, "--gateway-socket")?.into(),
            user: flag(words, "--user").map(str::to_owned),
            threads: flag(words, "--vhost-threads").and_then(|count| count.parse().ok()),
        })
    }

    fn of_config(text: &str, volume: &str) -> Option<Self> {
        if config_file::value::<String>(text, "volume")? != volume {
            return None;
        }
        Some(Self {
            shared: config_file::value(text, "shared").unwrap_or(false),
            gateway: config_file::value(text, "gateway_socket")?,
            user: config_file::value(text, "user"),
            threads: config_file::value(text, "vhost_threads"),
        })
    }

    /// How the process differs from what is asked for. Any user and any threads will do if none are
    /// asked for.
    pub(super) fn difference(&self, asked: &NebdSpec) -> Option<String> {
        if self.has_other_gateway(&asked.gateway) {
            return Some(format!("through the gateway at {}", self.gateway.display()));
        }
        if self.shared != asked.shared {
            return Some(format!("{} --shared", if self.shared { "with" } else { "without" }));
        }
        if let Some(user) = &asked.user
            && self.user != asked.user
        {
            return Some(format!("without --user {user}"));
        }
        if let Listen::Vhost(device) = &asked.listen
            && let Some(threads) = device.threads
            && self.threads != device.threads
        {
            return Some(format!("without --threads {threads}"));
        }
        None
    }

    fn has_other_gateway(&self, asked: &Path) -> bool {
        let real = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        // On a host without the default socket, the flag was merely left out.
        let is_meant = asked != Path::new(GATEWAY_SOCKET) || asked.exists();
        is_meant && self.gateway.is_absolute() && real(&self.gateway) != real(asked)
    }
}

/// The value of a flag.
fn flag<'a>(words: &[&'a str], name: &str) -> Option<&'a str> {
    words.iter().copied().enumerate().find_map(|(at, word)| match word.strip_prefix(name)? {
        "" => words.get(at + 1).copied(),
        rest => rest.strip_prefix('='),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_and_configs_tell_the_same_of_their_own_volume() {
        let words = ["nebd", "--volume", "a", "--gateway-socket=/g", "--shared", "--user", "u"];
        let config = "gateway_socket = \"/g\"\nuser = \"u\"\nvolume = \"a\"\nshared = true\n";
        let user = Some("u".to_owned());
        let wanted =
            Some(ProcessSettings { shared: true, gateway: "/g".into(), user, threads: None });

        assert_eq!(ProcessSettings::of_flags(&words, "a"), wanted);
        assert_eq!(ProcessSettings::of_config(config, "a"), wanted);
        assert_eq!(ProcessSettings::of_flags(&words, "b"), None);
        assert_eq!(ProcessSettings::of_config(config, "b"), None);
    }
}
