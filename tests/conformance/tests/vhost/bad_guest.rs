//! Bad guests of the vhost-user-blk device, one file for each kind. Each gets the error that virtio
//! demands, or a broken queue that can be set up again. Another export keeps working, and nebd
//! keeps no resources of the bad guest.
//!
//! One test binary for all of them, because each binary takes long to link.

mod available_index;
mod chain_length;
mod discard_segments;
mod enabling;
mod framing;
mod head_out_of_range;
mod header_changed;
mod identity;
mod indirect;
mod lengths;
mod next_out_of_range;
mod notification_descriptors;
mod order_of_buffers;
mod outside_memory;
mod past_the_end;
mod read_only;
mod same_head_twice;
mod status_byte;
mod unknown_type;
mod used_ring_as_data;
