//! What a tenant may try against the volumes of others, and the answers that it must get
//! (`tenant_is_confined`).
//!
//! Called by tests/fault, which sends all of it with real certificates, and by tests/sim, which
//! sends it at random among faults. [`calls`] has a case for each call of the metadata server that
//! a tenant may make, and [`chunks`] one for each operation on a chunk.

pub mod calls;
pub mod chunks;

/// The tenant that tries.
pub const INTRUDER: &str = "intruder";
/// A part of each name that the intruder must not learn, and the name of another tenant.
pub const HIDDEN: &str = "hidden";

/// A volume that a request names. It has the snapshot `s`, if any.
#[derive(Clone, Debug, Default)]
pub struct Target {
    /// Its name.
    pub name: String,
    /// Its whole id.
    pub id: u64,
    /// That of its session.
    pub epoch: u64,
    /// That of a snapshot.
    pub era: u64,
}
