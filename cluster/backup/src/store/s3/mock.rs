//! A server for tests, on loopback, whose answers a function makes. Real servers are in
//! `tests/fault`.

use super::S3;
use crate::store_location::Address;
use crate::{Keys, Location, Result};
use spline_types::lock::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

pub(super) const ETAG: &str = "ETag: \"1\"\r\n";

pub(super) struct Mock {
    pub(super) address: SocketAddr,
    endpoint: String,
    heads: Arc<Mutex<Vec<String>>>,
}

impl Mock {
    /// `answer` gets the head of each request.
    pub(super) async fn start(answer: impl Fn(&str) -> String + Send + 'static) -> Self {
        Self::with_tls(None, answer).await
    }

    pub(super) async fn with_tls(
        tls: Option<TlsAcceptor>,
        answer: impl Fn(&str) -> String + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let endpoint = format!("{}://{address}", if tls.is_some() { "https" } else { "http" });
        let mock = Self { address, endpoint, heads: Arc::default() };

        let heads = mock.heads.clone();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let mut peer: Box<dyn Peer> = match &tls {
                    Some(tls) => match tls.accept(socket).await {
                        Ok(peer) => Box::new(peer),
                        Err(_) => continue,
                    },
                    None => Box::new(socket),
                };
                let head = receive(&mut peer).await;
                let reply = answer(&head);
                heads.lock().push(head);
                drop(peer.write_all(reply.as_bytes()).await.and(peer.shutdown().await));
            }
        });
        mock
    }

    pub(super) async fn always(reply: String) -> Self {
        Self::start(move |_| reply.clone()).await
    }

    /// The heads of the requests since the last call.
    pub(super) fn heard(&self) -> Vec<String> {
        std::mem::take(&mut self.heads.lock())
    }

    pub(super) fn store(&self) -> S3 {
        self.store_with(keys())
    }

    pub(super) fn store_with(&self, keys: Keys) -> S3 {
        open("s3://bucket/p", &self.endpoint, move || Ok(keys.clone())).unwrap()
    }
}

pub(super) trait Peer: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Peer for T {}

/// Reads a request, and returns its head.
pub(super) async fn receive(peer: &mut impl Peer) -> String {
    let mut peer = BufReader::new(peer);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(peer.read_line(&mut head).await.unwrap() > 0);
    }

    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    peer.read_exact(&mut vec![0; length.map_or(0, |length| length.parse().unwrap())])
        .await
        .unwrap();
    head
}

pub(super) fn keys() -> Keys {
    Keys { access_key: Some("A".into()), secret_key: Some("S".into()), ..Keys::default() }
}

pub(super) fn open(
    url: &str,
    endpoint: &str,
    keys: impl Fn() -> Result<Keys> + Send + Sync + 'static,
) -> Result<S3> {
    let Address::S3(bucket) = Location::parse(url, Some(endpoint), None)?.0 else {
        panic!("{url}")
    };
    S3::new(&bucket, keys()?, Arc::new(keys))
}

pub(super) fn reply(status: u16, headers: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {}\r\n{headers}\r\n{body}",
        body.len()
    )
}

pub(super) fn error(status: u16, code: &str, message: &str) -> String {
    let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
    reply(status, "", &format!("<?xml version=\"1.0\"?>\n{body}"))
}

pub(super) fn listing(content: &str) -> String {
    reply(200, "", &format!("<ListBucketResult xmlns=\"urn:s3\">{content}</ListBucketResult>"))
}

pub(super) fn object(key: &str, class: &str) -> String {
    format!(
        "<Contents><Key>{key}</Key><LastModified>2026-01-01T00:00:00.000Z</LastModified><Size>7</\
         Size><StorageClass>{class}</StorageClass></Contents>"
    )
}
