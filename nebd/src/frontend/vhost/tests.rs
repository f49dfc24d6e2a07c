//! Test doubles for the tests of this folder's modules: a guest's driver, and a gateway.

pub(crate) mod driver;
pub(crate) mod gateway;
