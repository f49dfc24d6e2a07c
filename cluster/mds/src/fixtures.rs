//! Commands and a configuration that many unit tests need.

use crate::config::Config;
use spline_metadata::command::Command;
use spline_metadata::record::Gateway;
use spline_types::{BlockSize, Epoch, OnUnavailable, VolumeId, VolumeLimits};
use std::path::Path;

/// For a server on a free port, without a socket.
pub(crate) fn config_in(dir: &Path) -> Config {
    Config {
        data_dir: dir.into(),
        listen: ([127, 0, 0, 1], 0).into(),
        admin_socket: "".into(),
        ..Config::default()
    }
}

pub(crate) fn register_chunkserver(store: &str, address: &str, zone: &str) -> Command {
    Command::RegisterChunkserver {
        store_uuid: store.into(),
        address: address.into(),
        zone: zone.into(),
        election_max_ms: 1000,
        replaces: None,
        now_ms: 1,
    }
}

/// A volume of 1 MiB.
pub(crate) fn create_volume(name: &str) -> Command {
    Command::CreateVolume {
        name: name.parse().expect("a name"),
        size: 1 << 20,
        block_size: BlockSize::B512,
        on_unavailable: OnUnavailable::Wait,
        limits: VolumeLimits::NONE,
        attributes: Default::default(),
        now_ms: 1,
    }
}

pub(crate) fn open_session(volume: VolumeId, epoch: Epoch, gateway: Gateway) -> Command {
    Command::OpenSession { volume, epoch, gateway, resumes: false, now_ms: 1 }
}
