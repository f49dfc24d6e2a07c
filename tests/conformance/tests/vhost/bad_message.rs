//! Bad front-ends of the vhost-user-blk device, one file for each kind. Each gets an error or a
//! closed connection, and can connect again. Another export keeps working, and nebd keeps no
//! descriptor, thread or memory of the bad front-end.
//!
//! One test binary for all of them, because each binary takes long to link.

mod config;
mod descriptors;
mod dirty_log;
mod disconnect_in_flight;
mod features;
mod framing;
mod inflight_region;
mod memory_replaced;
mod memory_slots;
mod memory_table;
mod memory_vanishes;
mod never_reads;
mod out_of_order;
mod queue_index;
mod reset_in_flight;
mod ring_address;
mod stop_in_flight;
mod vring_num;
