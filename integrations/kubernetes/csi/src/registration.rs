//! Registers the node plugin with the kubelet, which calls each socket in its `plugins_registry`.
//!
//! The kubelet sends the socket's path as `:authority`, which tonic's HTTP/2 refuses. So this
//! speaks just enough HTTP/2 (RFC 9113) itself, and reads no headers. The service has two calls,
//! and only `GetInfo` has an empty request.

use anyhow::{Context, ensure};
use prost::Message;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
/// A flag, which means ACK in settings and pings.
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// `:status: 200` and the content type, in HPACK.
const RESPONSE_HEAD: &[u8] = b"\x88\x0f\x10\x10application/grpc";
const TRAILERS: &[u8] = b"\x00\x0bgrpc-status\x010";
/// Before each message of gRPC: whether it is compressed, and its length.
const MESSAGE_HEAD_BYTES: usize = 5;
/// Longest frame and request: HTTP/2's default for frames.
const BYTES_MAX: usize = 16 << 10;
/// Longest life of a connection. The kubelet calls the plugin between its two calls.
const CONNECTION_LIMIT: Duration = Duration::from_secs(150);

#[derive(Message)]
struct PluginInfo {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    endpoint: String,
    #[prost(string, repeated, tag = "4")]
    versions: Vec<String>,
}

#[derive(Message)]
struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    is_registered: bool,
    #[prost(string, tag = "2")]
    error: String,
}

/// Listens at `socket`, and names `endpoint` as the plugin's. A new socket makes the kubelet call.
///
/// # Errors
/// If the socket can not be made.
pub async fn serve(socket: &Path, endpoint: &Path) -> anyhow::Result<()> {
    let _ = std::fs::remove_file(socket);
    let listener = UnixListener::bind(socket).with_context(|| {
        format!("can not register with the kubelet, check its directory: path={}", socket.display())
    })?;
    let info = PluginInfo {
        kind: "CSIPlugin".into(),
        name: crate::DRIVER.into(),
        endpoint: endpoint.to_string_lossy().into_owned(),
        versions: vec!["1.0.0".into()],
    };

    // One connection at a time: there is one kubelet.
    loop {
        let (stream, _) = listener.accept().await?;
        let served = tokio::time::timeout(CONNECTION_LIMIT, answer(stream, &info)).await;
        tracing::debug!(?served, "a connection of the kubelet has ended");
    }
}

async fn answer(mut stream: UnixStream, info: &PluginInfo) -> anyhow::Result<()> {
    let mut preface = [0; PREFACE.len()];
    stream.read_exact(&mut preface).await?;
    ensure!(preface == *PREFACE, "not HTTP/2");
    stream.write_all(&frame(SETTINGS, 0, 0, &[])).await?;

    let mut request = Vec::new();
    loop {
        let [length @ .., kind] = stream.read_u32().await?.to_be_bytes();
        let (flags, id) = (stream.read_u8().await?, stream.read_u32().await?);
        let length = length.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte));
        ensure!(request.len() + length <= BYTES_MAX, "too long");
        let mut payload = vec![0; length];
        stream.read_exact(&mut payload).await?;

        if kind == DATA {
            request.extend(&payload);
        }
        let reply = match (kind, flags & END_STREAM != 0) {
            (SETTINGS, false) => frame(SETTINGS, END_STREAM, 0, &[]),
            (PING, false) => frame(PING, END_STREAM, 0, &payload),
            (DATA, true) => response(id, &call(&std::mem::take(&mut request), info)?),
            _ => continue,
        };
        stream.write_all(&reply).await?;
    }
}

fn call(request: &[u8], info: &PluginInfo) -> anyhow::Result<Vec<u8>> {
    let message = request.get(MESSAGE_HEAD_BYTES..).context("no message")?;
    if message.is_empty() {
        return Ok(info.encode_to_vec());
    }

    let RegistrationStatus { is_registered, error } = RegistrationStatus::decode(message)?;
    if is_registered {
        tracing::info!("registered with the kubelet");
    } else {
        tracing::warn!(error, "the kubelet has refused the plugin, and will try again");
    }
    Ok(Vec::new())
}

fn response(id: u32, message: &[u8]) -> Vec<u8> {
    let body = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
    [
        frame(HEADERS, END_HEADERS, id, RESPONSE_HEAD),
        frame(DATA, 0, id, &body),
        frame(HEADERS, END_HEADERS | END_STREAM, id, TRAILERS),
    ]
    .concat()
}

fn frame(kind: u8, flags: u8, id: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &id.to_be_bytes(), payload].concat()
}
