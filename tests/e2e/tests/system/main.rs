//! Spline with a real guest kernel, and under a real systemd.

mod guest;
mod systemd;
