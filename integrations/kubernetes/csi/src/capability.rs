//! How a caller wants to use a volume, and whether the driver can do that. Pure.

use crate::status::missing;
use rustix::process::Gid;
use spline_rpc::csi::{Mode, VolumeCapability};
use std::collections::HashMap;
use std::str::FromStr;
use tonic::Status;

/// The parameter of a class, and the key of a volume's context, that allows a live migration.
pub(crate) const MIGRATABLE: &str = "migratable";
/// The same for a shared file system of Spline.
pub(crate) const SHARED: &str = "shared";

/// How many nodes may have a volume.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Sharing {
    #[default]
    Exclusive,
    /// A second node may wait for it.
    Migratable,
    /// It is a shared file system.
    Shared,
}

impl Sharing {
    pub(crate) fn of_context(context: &HashMap<String, String>) -> Self {
        let has = |key| context.get(key).is_some_and(|value| value == "true");
        let mut marked = [Self::Shared, Self::Migratable].into_iter();
        marked.find(|sharing| sharing.key().is_some_and(has)).unwrap_or_default()
    }

    pub(crate) fn context(self) -> HashMap<String, String> {
        self.key().map(|key| (key.into(), "true".into())).into_iter().collect()
    }

    fn key(self) -> Option<&'static str> {
        match self {
            Self::Exclusive => None,
            Self::Migratable => Some(MIGRATABLE),
            Self::Shared => Some(SHARED),
        }
    }
}

/// A file system that the driver makes and grows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum FileSystem {
    /// ext4.
    #[default]
    Ext4,
    /// XFS.
    Xfs,
}

impl FileSystem {
    /// As `mount` and `blkid` call it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }
}

impl FromStr for FileSystem {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = [Self::Ext4, Self::Xfs].into_iter().find(|known| known.as_str() == text);
        found.ok_or_else(|| format!("the file system must be ext4 or xfs: value={text:?}"))
    }
}

/// What the user of a volume sees.
#[derive(Clone, Debug)]
pub(crate) enum Access {
    Block,
    /// Without a file system, the one that is there; a new volume gets the default.
    Mount {
        file_system: Option<FileSystem>,
        flags: Vec<String>,
    },
    /// A shared file system of Spline.
    Shared {
        flags: Vec<String>,
    },
}

/// A use that the driver supports.
#[derive(Clone, Debug)]
pub(crate) struct Capability {
    pub(crate) access: Access,
    pub(crate) mode: Mode,
    /// The pod's `fsGroup`.
    pub(crate) group: Option<Gid>,
}

impl Capability {
    pub(crate) fn check(
        asked: Option<&VolumeCapability>,
        sharing: Sharing,
    ) -> Result<Self, Status> {
        let asked = asked.ok_or_else(|| missing("volume_capability"))?;
        let access = match (&asked.block, &asked.mount) {
            (None, Some(mount)) if sharing == Sharing::Shared && mount.fs_type.is_empty() => {
                Access::Shared { flags: mount.mount_flags.clone() }
            }
            (Some(_), None) | (None, Some(_)) if sharing == Sharing::Shared => {
                return Err(Status::invalid_argument(
                    "a shared volume is Spline's own file system: leave out fstype and volumeMode \
                     Block, or use a class without the parameter shared",
                ));
            }
            (Some(_), None) => Access::Block,
            (None, Some(mount)) => {
                let named = Some(&mount.fs_type).filter(|name| !name.is_empty());
                let file_system = named.map(|name| name.parse::<FileSystem>()).transpose();
                let file_system = file_system.map_err(Status::invalid_argument)?;
                Access::Mount { file_system, flags: mount.mount_flags.clone() }
            }
            _ => return Err(missing("volume_capability.access_type")),
        };

        let named = asked.mount.as_ref().map(|mount| mount.volume_mount_group.as_str());
        let group = named.filter(|text| !text.is_empty()).map(group_id).transpose()?;

        let mode = asked.access_mode.map_or(Mode::Unknown, |it| it.mode());
        let refusal = match (mode, &access) {
            (Mode::Unknown, _) => return Err(missing("volume_capability.access_mode")),
            (_, Access::Shared { .. }) => return Ok(Self { access, mode, group }),
            (Mode::MultiNodeReaderOnly | Mode::MultiNodeSingleWriter, _) => {
                "one node at a time has a volume, even to read it: use ReadWriteOnce, and a clone \
                 for each further node, or the class spline-shared"
            }
            (Mode::MultiNodeMultiWriter, Access::Mount { .. }) => {
                "ReadWriteMany is refused, because two nodes that mount ext4 or XFS destroy it: \
                 use ReadWriteOnce, or the class spline-shared"
            }
            (Mode::MultiNodeMultiWriter, Access::Block) if sharing == Sharing::Exclusive => {
                "ReadWriteMany is refused, because one node at a time writes a volume: use \
                 ReadWriteOnce, or for the live migration of a virtual machine a class with the \
                 parameter migratable: \"true\""
            }
            _ => return Ok(Self { access, mode, group }),
        };
        Err(Status::invalid_argument(refusal))
    }

    /// Whether a second node may wait for the volume.
    pub(crate) fn migrates(&self) -> bool {
        self.mode == Mode::MultiNodeMultiWriter
    }

    pub(crate) fn is_read_only(&self) -> bool {
        matches!(self.mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly)
    }
}

fn group_id(text: &str) -> Result<Gid, Status> {
    // To chown(2), the largest number means no change.
    let id = text.parse::<u32>().ok().filter(|id| *id != u32::MAX);
    id.map(Gid::from_raw).ok_or_else(|| {
        Status::invalid_argument(format!(
            "volume_mount_group must be the number of a group: value={text:?}"
        ))
    })
}
