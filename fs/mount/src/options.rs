//! The options after `-o`, as mount(8) passes them from `/etc/fstab`. Must not know how they act.

use anyhow::{Error, anyhow, bail, ensure};
use libc::c_ulong;
use spline_files::DirectoryPath;
use spline_process::config::{address, duration};
use std::path::PathBuf;
use std::time::Duration;

/// Just below the 90 s after which systemd gives a mount up, so that the reason gets logged.
const TIMEOUT: Duration = Duration::from_secs(80);
const TIMEOUT_MAX: Duration = Duration::from_hours(24);

/// A flag of mount(2), with the options that set and clear it.
struct Flag {
    on: &'static str,
    off: &'static str,
    bit: c_ulong,
}

const FLAGS: [Flag; 8] = [
    Flag { on: "ro", off: "rw", bit: libc::MS_RDONLY },
    Flag { on: "nosuid", off: "suid", bit: libc::MS_NOSUID },
    Flag { on: "nodev", off: "dev", bit: libc::MS_NODEV },
    Flag { on: "noexec", off: "exec", bit: libc::MS_NOEXEC },
    Flag { on: "noatime", off: "atime", bit: libc::MS_NOATIME },
    Flag { on: "sync", off: "async", bit: libc::MS_SYNCHRONOUS },
    Flag { on: "dirsync", off: "nodirsync", bit: libc::MS_DIRSYNC },
    Flag { on: "nosymfollow", off: "symfollow", bit: libc::MS_NOSYMFOLLOW },
];

/// They are for mount(8) and systemd, always hold, mean nothing to FUSE, or concern access times,
/// which reads never set.
const WITHOUT_EFFECT: &str = "defaults auto noauto _netdev nofail user nouser users owner group \
    nousers noowner nogroup helper uhelper iversion noiversion mand nomand seclabel \
    comment silent loud default_permissions user_id group_id blksize acl user_xattr \
    relatime norelatime strictatime nostrictatime diratime nodiratime lazytime nolazytime";

/// The options of a mount.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Options {
    /// Those of mount(2).
    pub flags: c_ulong,
    /// Only the flags of an existing mount are to change.
    pub remounts: bool,
    /// Other users may use the mount. Root's mounts always allow that.
    pub allows_others: bool,
    /// The options for SELinux, such as `context=…`, as they are written.
    pub contexts: Vec<String>,
    /// The metadata servers.
    pub mds: Vec<String>,
    /// The directory with the host's key.
    pub trust_dir: Option<PathBuf>,
    /// The directory with the wrapping keys, for the direct path.
    pub key_dir: Option<PathBuf>,
    /// The directory of the file system that is to be mounted.
    pub path: DirectoryPath,
    /// All data is to pass the file server.
    pub no_direct_path: bool,
    /// The type is to be `fuse`, so each change waits for its commit.
    pub no_loop_device: bool,
    /// `sync`, `syncfs` and `umount` need not wait for the commit.
    pub ignores_syncs: bool,
    /// A file to use instead of the system's log.
    pub log: Option<PathBuf>,
    /// Longest wait for the cluster.
    pub timeout: Duration,
    /// Where [supervisors](crate::handover) look for mounts. This and the next two are for programs
    /// that mount in a container without the host's key.
    pub pair_dir: Option<PathBuf>,
    /// The id of the cluster.
    pub cluster: Option<String>,
    /// The id of the file system's volume.
    pub volume_id: Option<u64>,
}

impl Options {
    /// Reads options that are separated by commas. The last of two opposites counts.
    ///
    /// # Errors
    /// If a value is wrong, or an option is unknown and `is_sloppy` is false.
    pub fn parse(text: &str, is_sloppy: bool) -> anyhow::Result<Self> {
        let mut options = Self { timeout: TIMEOUT, ..Self::default() };
        for option in split(text).filter(|option| !option.is_empty()) {
            options.add(option, is_sloppy).map_err(|why| anyhow!("option {option}: {why}"))?;
        }
        Ok(options)
    }

    /// Whether `ro` counts.
    pub fn is_read_only(&self) -> bool {
        self.flags & libc::MS_RDONLY != 0
    }

    /// The options that stand for `flags`.
    pub fn flag_names(&self) -> impl Iterator<Item = &'static str> {
        FLAGS.iter().filter(|flag| self.flags & flag.bit != 0).map(|flag| flag.on)
    }

    fn add(&mut self, option: &str, is_sloppy: bool) -> anyhow::Result<()> {
        if let Some(flag) = FLAGS.iter().find(|flag| option == flag.on || option == flag.off) {
            self.flags = self.flags & !flag.bit | if option == flag.on { flag.bit } else { 0 };
            return Ok(());
        }

        // mount(8) passes on the quotes that keep a comma in a value.
        let (key, value) = option.split_once('=').unwrap_or((option, ""));
        let bare = value.strip_prefix('"').and_then(|it| it.strip_suffix('"'));
        match (key, bare.filter(|it| !it.is_empty()).unwrap_or(value)) {
            ("remount", "") => self.remounts = true,
            ("allow_other", "") => self.allows_others = true,
            ("no_direct_path", "") => self.no_direct_path = true,
            ("no_loop_device", "") => self.no_loop_device = true,
            ("nosyncfs", "") => self.ignores_syncs = true,
            (key @ ("mds" | "trust_dir" | "key_dir" | "path" | "log" | "timeout"), "") => {
                bail!("write {key}=VALUE")
            }
            (key @ ("context" | "fscontext" | "defcontext" | "rootcontext"), label) => {
                ensure!(!label.is_empty() && !label.contains('"'), "write {key}=\"LABEL\"");
                self.contexts.push(option.to_owned());
            }
            ("path", path) => self.path = path.parse().map_err(Error::msg)?,
            ("pair_dir", path) => self.pair_dir = Some(path.into()),
            ("cluster", id) => self.cluster = Some(id.to_owned()),
            ("volume_id", id) => self.volume_id = Some(id.parse()?),
            ("key_dir", path) => self.key_dir = Some(path.into()),
            ("mds", socket) if socket.starts_with('/') => self.mds.push(socket.to_owned()),
            ("mds", server) => self.mds.push(address::server(server).map_err(Error::msg)?),
            ("trust_dir", path) => self.trust_dir = Some(path.into()),
            ("log", path) => self.log = Some(path.into()),
            ("timeout", time) => {
                let seconds = duration::whole(Duration::from_secs(1), time).map_err(Error::msg)?;
                self.timeout = Duration::from_secs(seconds);
                ensure!(seconds > 0 && self.timeout <= TIMEOUT_MAX, "write a time from 1s to 24h");
            }
            (key, _) if WITHOUT_EFFECT.split(' ').any(|known| known == key) => {}
            (key, _) if is_sloppy || key.starts_with("x-") || key.starts_with("X-") => {}
            (key, "") if key.contains(':') => bail!("write mds= before each metadata server"),
            _ => bail!("it is unknown, see spline-mount --help"),
        }
        Ok(())
    }
}

/// Splits at each comma that is not in a quoted value, such as a label with two categories.
fn split(text: &str) -> impl Iterator<Item = &str> {
    let (mut is_quoted, mut previous) = (false, ',');
    text.split(move |sign: char| {
        if sign == '"' {
            is_quoted = !is_quoted && previous == '=';
        }
        previous = sign;
        sign == ',' && !is_quoted
    })
}
