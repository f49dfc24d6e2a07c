//! The side of the gateway, which all front-ends share: the link, a lent file, and the requests in
//! flight.

pub mod export;
pub mod file;
pub mod inflight;
pub mod link;
pub mod status_file;
pub mod takeover;
