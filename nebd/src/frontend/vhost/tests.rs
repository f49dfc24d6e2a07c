//! Test doubles for the tests of this folder's modules: a gateway, and what a front-end sends.

pub(crate) mod front_end;
pub(crate) mod gateway;
