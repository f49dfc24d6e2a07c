//! A real S3 server, and a faulty way to it.

mod proxy;
mod server;

pub use proxy::{Fault, Proxy};
pub use server::{ACCESS_KEY, BUCKET, SECRET_KEY, Server};

/// The section of a worker's config file for a store in that server.
pub fn keys(store: &str, secret_key: &str) -> String {
    format!("[keys.{store}]\naccess_key = {ACCESS_KEY:?}\nsecret_key = {secret_key:?}\n")
}
