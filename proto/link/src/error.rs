//! Errors in the bytes from the other side. Any of them ends the link; nothing is guessed.

use thiserror::Error;

/// A violation of the protocol, with the value that caused it.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum LinkError {
    /// The first bytes are wrong: another protocol is spoken on this socket.
    #[error("not a spline link: magic={0:#010x}")]
    Magic(u32),
    /// There is no version that both sides speak.
    #[error(
        "no common link version: theirs_min={min} theirs_max={max} ours_min={ours_min} \
         ours_max={ours_max}; upgrade the older of nebd and gateway"
    )]
    Version {
        /// Oldest version of the other side.
        min: u16,
        /// Newest version of the other side.
        max: u16,
        /// Oldest version of this side.
        ours_min: u16,
        /// Newest version of this side.
        ours_max: u16,
    },
    /// An unknown code.
    #[error("unknown code in a link message: field={field} value={value}")]
    Unknown {
        /// Which field.
        field: &'static str,
        /// What it held.
        value: u64,
    },
    /// A field that contradicts the rest of its message.
    #[error("field does not fit its link message: field={field} value={value}")]
    Mismatch {
        /// Which field.
        field: &'static str,
        /// What it held.
        value: u64,
    },
    /// A field above its limit.
    #[error("field of a link message is over its limit: field={field} value={value} limit={limit}")]
    Limit {
        /// Which field.
        field: &'static str,
        /// What it held.
        value: u64,
        /// The limit.
        limit: u64,
    },
    /// Text that is not UTF-8, or not a volume name.
    #[error("bad text in a link message: {0}")]
    Text(String),
}
