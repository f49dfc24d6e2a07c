//! How nebd gives up its privileges, and the processes and files that it needs once it has.

pub mod confinement;
pub mod notifier;
pub mod porter;
