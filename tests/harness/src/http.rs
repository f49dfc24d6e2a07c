//! A small client of HTTP/1.1, which sends whatever it is told to.

use anyhow::Context;
use serde_json::Value;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(100);

/// An answer.
#[derive(Debug)]
pub struct Answer {
    /// Its status.
    pub status: u16,
    /// Its headers, with their names in lower case.
    pub headers: Vec<(String, String)>,
    /// Its body.
    pub text: String,
}

impl Answer {
    /// The value of a header; empty if it is missing.
    pub fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    /// The body; `null` if it is not JSON.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_default()
    }
}

/// Sends a request such as `GET /path` on a connection of its own. `Host` and `Content-Length` are
/// added unless `headers` has them.
///
/// # Errors
/// If there is no answer.
pub fn send(to: SocketAddr, line: &str, headers: &[&str], body: &str) -> anyhow::Result<Answer> {
    let defaults = [("Host", to.to_string()), ("Content-Length", body.len().to_string())];
    let missing =
        defaults.iter().filter(|(name, _)| !headers.iter().any(|it| it.starts_with(name)));
    let mut head = format!("{line} HTTP/1.1\r\n");
    missing.for_each(|(name, value)| head += &format!("{name}: {value}\r\n"));
    headers.iter().for_each(|header| head += &format!("{header}\r\n"));

    let mut stream = TcpStream::connect(to)?;
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(format!("{head}\r\n{body}").as_bytes())?;
    read(BufReader::new(stream)).with_context(|| format!("no answer to {line:.200}"))
}

fn read(mut stream: BufReader<TcpStream>) -> anyhow::Result<Answer> {
    let lines =
        stream.by_ref().lines().take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
    let lines = lines.collect::<Result<Vec<_>, _>>()?;
    let status = lines.first().and_then(|it| it.split(' ').nth(1)).context("no status")?.parse()?;
    let headers = lines.iter().filter_map(|line| line.split_once(':'));
    let headers = headers.map(|(name, value)| (name.to_lowercase(), value.trim().to_owned()));

    let mut answer = Answer { status, headers: headers.collect(), text: String::new() };
    let length = answer.header("content-length").parse().unwrap_or(0);
    stream.take(length).read_to_string(&mut answer.text)?;
    Ok(answer)
}
