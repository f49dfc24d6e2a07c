//! Tests that need network namespaces or several users.

mod floods;
mod host_registry;
mod hosts;
mod plain_nbd;
mod roles;
mod scrapers;
mod tenants;
mod tokens;
