//! One device, as sysfs shows it.

use crate::{DeviceError, User, users};
use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// The kernel's timer for a request, milliseconds. When it fires, a request that was lost with a
/// dead socket is sent again; one that is merely slow causes a line in the kernel's log, each time.
/// So this is as long as it can be if lost requests are to be answered within 1.5 s.
const TIMER_MS: u32 = 500;
/// The kernel's own value, for the next user of the device.
const USUAL_TIMER_MS: u32 = 30_000;
/// Largest request, KiB: what Linux 6.12 chooses itself. Linux 6.1 would split large requests into
/// pieces of 128 KiB.
const REQUEST_KIB: u32 = 1280;

/// An NBD device of this host, by its number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Device(pub u32);

/// What a connected device says of itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConnectionInfo {
    /// The name that it was given when it was connected. Empty if it was given none.
    pub backend: String,
    /// Bytes.
    pub size: u64,
}

impl Device {
    /// The device with the lowest number that nobody uses. `is_reserved` names others that must not
    /// be chosen.
    ///
    /// # Errors
    /// If the driver is not loaded.
    pub fn unused(is_reserved: impl Fn(Self) -> bool) -> Result<Self, DeviceError> {
        if !Path::new("/sys/module/nbd").exists() {
            return Err(DeviceError::NoDriver);
        }
        // The kernel makes a device that does not exist yet.
        Ok((0..)
            .map(Self)
            .find(|device| device.taken().is_none() && !is_reserved(*device))
            .unwrap_or(Self(0)))
    }

    /// The connected devices, with their names.
    pub fn all() -> Vec<(Self, ConnectionInfo)> {
        let names = fs::read_dir("/sys/block")
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.file_name());
        let devices = names.filter_map(|name| name.to_str()?.parse::<Self>().ok());
        devices.filter_map(|device| Some((device, device.taken()?))).collect()
    }

    /// The device that is connected under this name.
    pub fn of_backend(backend: &str) -> Option<Self> {
        Self::all()
            .into_iter()
            .find(|(_, taken)| taken.backend == backend)
            .map(|(device, _)| device)
    }

    /// Its directory in sysfs.
    pub(crate) fn sysfs(self) -> PathBuf {
        PathBuf::from(format!("/sys/block/nbd{}", self.0))
    }

    /// `None` if it is not connected. It stays connected when the other end of its socket has died.
    pub fn taken(self) -> Option<ConnectionInfo> {
        let read = |name: &str| fs::read_to_string(self.sysfs().join(name)).ok();
        read("pid")?;
        // Sysfs counts in units of 512 bytes, whatever the device's blocks are.
        let size = read("size").and_then(|size| size.trim().parse::<u64>().ok()).unwrap_or(0) * 512;
        Some(ConnectionInfo {
            backend: read("backend").unwrap_or_default().trim_end().to_owned(),
            size,
        })
    }

    /// Number of requests that were answered, and of those under way.
    pub fn progress(self) -> (u64, u64) {
        let text = fs::read_to_string(self.sysfs().join("stat")).unwrap_or_default();
        // Documentation/block/stat.rst: reads, writes, discards and flushes are the 1st, 5th, 12th
        // and 16th number, those under way the 9th.
        let numbers: Vec<u64> =
            text.split_whitespace().filter_map(|number| number.parse().ok()).collect();
        let at = |field: usize| numbers.get(field - 1).copied().unwrap_or(0);
        (at(1) + at(5) + at(12) + at(16), at(9))
    }

    /// Makes the kernel send lost requests again soon, and large requests in one piece. Connecting
    /// resets the first.
    ///
    /// # Errors
    /// If sysfs can not be written.
    pub fn tune(self) -> io::Result<()> {
        self.set("io_timeout", TIMER_MS)?;
        let queue = self.sysfs().join("queue");
        let read =
            |name: &str| fs::read_to_string(queue.join(name)).ok()?.trim().parse::<u32>().ok();
        let possible = read("max_hw_sectors_kb").unwrap_or(0).min(REQUEST_KIB);
        if read("max_sectors_kb").is_some_and(|now| now < possible) {
            self.set("max_sectors_kb", possible)?;
        }
        Ok(())
    }

    /// Gives the next user of the device the kernel's own timer.
    pub(crate) fn untune(self) {
        // The device may be gone.
        let _ = self.set("io_timeout", USUAL_TIMER_MS);
    }

    fn set(self, name: &str, value: u32) -> io::Result<()> {
        fs::write(self.sysfs().join("queue").join(name), value.to_string())
    }

    /// Everything that uses the device or one of its partitions: mounts, swap, other devices, and
    /// processes that have it open.
    pub fn users(self) -> Vec<User> {
        users::users_of(&self.sysfs())
    }
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "/dev/nbd{}", self.0)
    }
}

impl FromStr for Device {
    type Err = DeviceError;

    fn from_str(text: &str) -> Result<Self, DeviceError> {
        let number = text.strip_prefix("/dev/").unwrap_or(text).strip_prefix("nbd");
        // The kernel numbers devices with 20 bits, of which partitions take some.
        let number = number.filter(|digits| digits.bytes().all(|digit| digit.is_ascii_digit()));
        let number =
            number.and_then(|digits| digits.parse().ok()).filter(|number| *number < 1 << 15);
        number.map(Self).ok_or_else(|| DeviceError::NoDevice(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_are_named_as_people_name_them() {
        for text in ["/dev/nbd7", "nbd7"] {
            assert_eq!(text.parse::<Device>().expect("a device"), Device(7));
        }
        assert_eq!(Device(12).to_string(), "/dev/nbd12");
        for text in [
            "",
            "7",
            "/dev/sda",
            "/dev/nbd",
            "/dev/nbd0p1",
            "nbd-1",
            "nbd99999999999",
            "/dev/nbd 1",
        ] {
            let refused = text.parse::<Device>().expect_err("no device").to_string();
            assert!(refused.contains("/dev/nbd0"), "{refused}");
        }
    }
}
