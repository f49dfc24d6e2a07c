//! Spline with a real guest kernel, under a real systemd, and on its default ports.

mod cluster_page;
mod console;
mod guest;
mod systemd;
