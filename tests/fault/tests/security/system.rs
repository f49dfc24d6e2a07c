//! Tests that need network namespaces or several users.

mod floods;
mod hosts;
mod plain_nbd;
mod register;
mod roles;
mod tokens;
