//! Bad inputs to the NBD server, one file for each kind. The server gives the answer that NBD
//! proto.md demands, or closes the connection. Another connection keeps working, and nebd neither
//! grows nor keeps resources of the bad connection.
//!
//! One test binary for all of them, because each binary takes long to link.

mod abort;
mod bad_option_magic;
mod bad_request_magic;
mod block_status_contexts;
mod client_flags;
mod disconnect_in_flight;
mod dont_fragment;
mod duplicate_handles;
mod export_names;
mod extended_headers;
mod fua_on_read;
mod half_closed;
mod never_reads;
mod offset_overflow;
mod oldstyle;
mod one_byte_at_a_time;
mod option_length;
mod option_order;
mod past_the_end;
mod read_only;
mod starttls;
mod too_long;
mod unaligned;
mod unknown_command;
mod unknown_flags;
mod zero_length;
