//! vhost-user-blk with guests and front-ends that break the rules, and with a nebd that is killed.

mod bad_guest;
mod bad_message;
mod nebd_killed;
