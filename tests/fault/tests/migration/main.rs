//! An export waits for a volume that another gateway has, and takes it over.

mod cancelled;
mod hook;
mod moves;
mod named_moves;
mod old_names;
mod proxmox;
mod system;
mod takeover_rules;
