//! An NBD client over TCP, with or without TLS, that leaves each step to its caller. Written from
//! the specification (NBD proto.md).

use crate::cluster::START_LIMIT;
use crate::nbd::Kind;
use anyhow::{Context, ensure};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::io::{self, BufReader, ErrorKind, IoSlice, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

/// Numbers of options and of their replies.
#[allow(missing_docs, reason = "the names are the specification's, which describes them")]
pub mod number {
    pub const EXPORT_NAME: u32 = 1;
    pub const LIST: u32 = 3;
    pub const STARTTLS: u32 = 5;
    pub const INFO: u32 = 6;
    pub const GO: u32 = 7;
    pub const STRUCTURED_REPLY: u32 = 8;
    pub const LIST_META_CONTEXT: u32 = 9;
    pub const SET_META_CONTEXT: u32 = 10;
    pub const EXTENDED_HEADERS: u32 = 11;

    pub const ACK: u32 = 1;
    pub const ERR_UNSUP: u32 = (1 << 31) + 1;
    pub const ERR_INVALID: u32 = (1 << 31) + 3;
    pub const ERR_TLS_REQD: u32 = (1 << 31) + 5;
    pub const ERR_UNKNOWN: u32 = (1 << 31) + 6;
}

/// Bytes of one read from the socket. rustls by itself would make a system call for each 4 KiB.
const READ_BYTES: usize = 64 << 10;

/// A TCP connection whose reads are buffered.
pub struct Plain(BufReader<TcpStream>);

/// A connection with TLS.
pub type Secure = StreamOwned<ClientConnection, Plain>;

/// A client on its connection.
pub struct Client<S>(S);

impl Client<Plain> {
    /// Connects, and answers the greeting.
    ///
    /// # Errors
    /// If there is none.
    pub fn connect(address: SocketAddr) -> anyhow::Result<Self> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(START_LIMIT))?;
        let mut client = Self(Plain(BufReader::with_capacity(READ_BYTES, socket)));
        ensure!(client.receive(18)?.starts_with(b"NBDMAGICIHAVEOPT"), "not a greeting");
        client.send(&[0, 0, 0, 3])?;
        Ok(client)
    }

    /// Starts TLS with the files in `keys`, which may lack a client's certificate. A refused one
    /// fails the next call.
    ///
    /// # Errors
    /// If the server refuses the option, or the files can not be used.
    pub fn start_tls(mut self, keys: &Path) -> anyhow::Result<Client<Secure>> {
        ensure!(self.verdict(number::STARTTLS, &[])? == number::ACK, "no TLS");
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(keys.join("ca-cert.pem"))?)?;
        let config = ClientConfig::builder_with_provider(
            rustls::crypto::aws_lc_rs::default_provider().into(),
        )
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
        let config = match CertificateDer::from_pem_file(keys.join("client-cert.pem")) {
            Ok(own) => config.with_client_auth_cert(
                vec![own],
                PrivateKeyDer::from_pem_file(keys.join("client-key.pem"))?,
            )?,
            Err(_) => config.with_no_client_auth(),
        };
        let server = self.0.0.get_ref().peer_addr()?.ip();
        Ok(Client(StreamOwned::new(ClientConnection::new(config.into(), server.into())?, self.0)))
    }
}

impl<S: Read + Write> Client<S> {
    /// Sends bytes.
    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes).and_then(|()| self.0.flush())
    }

    /// Receives exactly `count` bytes.
    pub fn receive(&mut self, count: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; count];
        self.0.read_exact(&mut bytes).map(|()| bytes)
    }

    /// Waits until the server ends the connection, and returns what it has sent before.
    pub fn rest(mut self) -> anyhow::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let stays = self
            .0
            .read_to_end(&mut bytes)
            .is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        ensure!(!stays, "the server keeps the connection");
        Ok(bytes)
    }

    /// Sends an option, and returns kind and data of its replies.
    pub fn ask(&mut self, number: u32, data: &[u8]) -> anyhow::Result<Vec<(u32, Vec<u8>)>> {
        self.send(&option(number, data))?;
        let mut replies = Vec::new();
        loop {
            let head = self.receive(20)?;
            let kind = u32::from_be_bytes(head[12..16].try_into()?);
            replies
                .push((kind, self.receive(u32::from_be_bytes(head[16..].try_into()?) as usize)?));
            if kind == number::ACK || kind >> 31 == 1 {
                return Ok(replies);
            }
        }
    }

    /// Sends an option, and returns the kind of its last reply.
    pub fn verdict(&mut self, number: u32, data: &[u8]) -> anyhow::Result<u32> {
        Ok(self.ask(number, data)?.pop().context("no reply")?.0)
    }

    /// Chooses an export.
    pub fn go(mut self, export: &str) -> anyhow::Result<Self> {
        let verdict = self.verdict(number::GO, &naming(export, &[0, 0]))?;
        ensure!(verdict == number::ACK, "refused: export={export} reply={verdict:#x}");
        Ok(self)
    }

    /// Receives the simple reply of a request that has succeeded, and fills `data`. Returns the
    /// cookie.
    pub fn reply(&mut self, data: &mut [u8]) -> anyhow::Result<u64> {
        let head = self.receive(16)?;
        ensure!(
            head.starts_with(&[0x67, 0x44, 0x66, 0x98, 0, 0, 0, 0]),
            "request failed: reply={head:?}"
        );
        self.0.read_exact(data)?;
        Ok(u64::from_be_bytes(head[8..].try_into()?))
    }
}

/// The bytes of an option.
pub fn option(number: u32, data: &[u8]) -> Vec<u8> {
    [b"IHAVEOPT", &number.to_be_bytes()[..], &(data.len() as u32).to_be_bytes(), data].concat()
}

/// The data of an option that starts with an export's name.
pub fn naming(export: &str, rest: &[u8]) -> Vec<u8> {
    [&(export.len() as u32).to_be_bytes(), export.as_bytes(), rest].concat()
}

/// The compact header of a request.
pub fn request(kind: Kind, cookie: u64, offset: u64, length: u32) -> Vec<u8> {
    let magic = &[0x25, 0x60, 0x95, 0x13][..];
    [
        magic,
        &(kind as u32).to_be_bytes(),
        &cookie.to_be_bytes(),
        &offset.to_be_bytes(),
        &length.to_be_bytes(),
    ]
    .concat()
}

impl Read for Plain {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for Plain {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.get_mut().write(bytes)
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.get_mut().write_vectored(parts)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
