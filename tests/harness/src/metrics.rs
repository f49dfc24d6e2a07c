//! Reads the metrics page of a process.

use anyhow::{Context, ensure};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Time limit for an answer. A suspended process never answers.
const LIMIT: Duration = Duration::from_secs(10);
/// Every process accepts it, because its page is beyond loopback in a network namespace.
pub(crate) const TOKEN: &str = "harness";

/// The metrics as text.
///
/// # Errors
/// If there is no answer.
pub fn page(address: SocketAddr) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, LIMIT)?;
    stream.set_read_timeout(Some(LIMIT))?;
    let head = format!("Host: test\r\nAuthorization: Bearer {TOKEN}\r\nConnection: close");
    stream.write_all(format!("GET /metrics HTTP/1.1\r\n{head}\r\n\r\n").as_bytes())?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    ensure!(text.starts_with("HTTP/1.1 200"), "no metrics: {text}");
    Ok(text)
}

/// Sum of all values whose name and labels start with `name`.
///
/// # Errors
/// If nobody answers, or a value is not a number.
pub fn sum(address: SocketAddr, name: &str) -> anyhow::Result<f64> {
    let page = page(address)?;
    let values = page.lines().filter(|line| line.starts_with(name)).map(|line| {
        let value = line.rsplit(' ').next().unwrap_or_default();
        value.parse::<f64>().with_context(|| format!("not a metric: {line}"))
    });
    values.sum()
}
