//! The NBD protocol, byte by byte, also from clients that break it.

mod bad_input;
mod export_name;
mod long_requests;
mod refusals;
