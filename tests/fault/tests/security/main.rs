//! Who may connect to a cluster, and what they may do.

mod chunks;
mod nbd_tls;
mod plain_nbd;

mod audit;
mod floods;
mod hosts;
mod porter;
mod register;
mod roles;
mod tokens;
