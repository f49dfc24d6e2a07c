//! Gateways and exports under faults: kills, suspensions, lost links, two hosts that want one
//! volume.

mod cut_off_host;
mod frozen_gateway;
mod lent_files;
mod lent_queues;
mod nvme;
mod one_writer_per_host;
mod renamed_volume;
mod resized_volume;
mod several_exports;
mod suspended_processes;
mod system;
