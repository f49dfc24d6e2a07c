//! The flags that several commands share, their defaults, and the parsers of values.

pub mod size;
pub mod value;
