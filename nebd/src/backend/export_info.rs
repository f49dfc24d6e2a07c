//! The export: what a guest is told of the volume, over either protocol.
//!
//! Used by the NBD handshake and transmission, and by the vhost-user device. Filled from the
//! gateway's welcome. Must not know: sockets, requests.

use spline_link::{Accepted, VolumeTraits};
use spline_types::{BlockSize, Geometry};

/// Name, size and abilities of the volume.
#[derive(Clone, Debug)]
pub struct Export {
    /// The name that clients ask for. The empty name works too, as the default export.
    pub name: String,
    /// One line for humans; may be empty.
    pub description: String,
    /// Size and block size; the size may grow while clients are connected.
    pub geometry: Geometry,
    /// What the volume's engine can do.
    pub traits: VolumeTraits,
    /// Writes are refused, because of the config or because the volume is read-only.
    pub read_only: bool,
}

impl Export {
    /// A writable export without a description, before the gateway has said anything about it.
    pub(crate) fn new(name: &str, size: u64) -> Self {
        Self {
            name: name.to_owned(),
            description: String::new(),
            geometry: Geometry { size, block_size: BlockSize::B4096 },
            traits: VolumeTraits::default(),
            read_only: false,
        }
    }

    /// Whether `name` asks for this export.
    pub fn answers_to(&self, name: &str) -> bool {
        name.is_empty() || name == self.name
    }

    /// Takes over what the gateway says about the volume. `read_only` is the setting of the config.
    pub fn update(&mut self, accepted: &Accepted, read_only: bool) {
        self.geometry = accepted.geometry;
        self.traits = accepted.traits;
        self.read_only = read_only || accepted.traits.read_only;
    }
}
