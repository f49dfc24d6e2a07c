//! Upgrades of gateways and clusters, and the data of released builds.

mod gateway_upgrade;
mod released_data;
mod rolling_upgrade;
mod stop_during_upgrade;
mod upgrade_without_mds;
