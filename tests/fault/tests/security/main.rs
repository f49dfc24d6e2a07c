//! Who may connect to a cluster, and what they may do.

mod audit;
mod caller;
mod chunks;
mod nbd_tls;
mod nebd_confinement;
mod porter;
mod system;
mod tenant_keys;
mod tenants;
