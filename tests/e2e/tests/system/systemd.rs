//! Spline under a real systemd, installed by `make install` on a [`host`], while clients verify
//! their data ([`load`]). One file for each aspect.
//!
//! Each test boots its own machine ([`spline_harness::machine`]).

mod boot;
mod broken_builds;
mod cluster;
mod crash;
mod host;
mod installed;
pub(crate) mod load;
mod nbd_tls;
mod nebd_replaced;
mod packaged;
mod permissions;
mod qemu;
mod setup;
mod stop;
mod systemd_page;
mod upgrade;
