//! A test with real processes for each contract of ARCHITECTURE.md, and for each feature.
//!
//! Run by `make test`, so a test here is short, and needs no root, no FUSE, no io_uring, and no
//! programs but ours, sh and coreutils. Further cases belong in tests/fault and tests/e2e.
//!
//! The contracts, and the tests that show them:
//!
//! 1. An acknowledged write is durable. A write needs a quorum:
//!    `unavailability::two_of_three_chunkservers_stopped_make_writes_wait`. It outlives a disk:
//!    `replicas::a_rebuilt_replica_has_all_snapshots_and_shares_their_data`. Power cuts need root,
//!    and are in cluster/chunkserver/tests/store.
//! 2. A volume has one writer: `two_gateways::a_forced_open_fences_the_first_gateway`.
//! 3. A write never arrives late:
//!    `late_messages::a_first_attempt_does_not_land_after_a_newer_write`,
//!    `two_gateways::waiting_writes_do_not_overwrite_those_of_another_gateway` and
//!    `restarted_nebd`.
//! 4. Open volumes survive the metadata servers:
//!    `unmounted_metadata::guests_go_on_while_the_metadata_server_has_lost_its_disk`.
//! 5. A fault is latency, not an error: `unavailability` has a test for each policy.
//! 6. kill -9 loses nothing: `kill9::each_server_is_killed_in_turn`, which begins with a
//!    chunkserver that leads, and `kill9::gateway_and_nebd_are_killed_alone_and_with_all_servers`.
//!
//! The other modules are named after features. Snapshots and clones are in `replicas`, `encryption`
//! and `takeover`, pools in `named_moves` and `api`, TLS between hosts in `tenants`, and tiers in
//! `file_systems`.

mod api;
mod backups;
mod dev;
mod encryption;
mod file_systems;
mod file_volumes;
mod gateway_upgrade;
mod kill9;
mod late_messages;
mod metadata_servers;
mod mirrors;
mod named_moves;
mod nbd_tls;
mod nvme;
mod quotas;
mod replicas;
mod restarted_nebd;
mod shared_memory;
mod takeover;
mod tenants;
mod trash;
mod two_gateways;
mod unavailability;
mod unmounted_metadata;
mod volume_limits;
