//! Tests that mount ext4 on a recording device.

mod power_cuts;
mod takeover;
