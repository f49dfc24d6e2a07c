//! The rules of the tree: which crate may depend on which, what source files may contain, which
//! licences are allowed, and that pages refer to what exists.
//!
//! Called by this crate's tests only. Each check takes data and returns complaints, so its own
//! tests use made-up data. The module `tests` checks the real tree.
//!
//! Modules: [`graph`] reads `cargo metadata`; [`layers`] and [`licences`] check it; [`source`] and
//! [`modules`] check Rust files; [`pages`] checks `*.md`.

pub mod cycles;
pub mod graph;
pub mod layers;
pub mod licences;
pub mod modules;
pub mod names;
pub mod pages;
pub mod source;

#[cfg(test)]
mod tests;
