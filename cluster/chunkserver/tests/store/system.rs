//! Tests that mount ext4 on a recording device.

mod conversion;
mod power_cuts;
