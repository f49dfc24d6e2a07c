//! A small blocking NBD client: fixed newstyle handshake with `NBD_OPT_GO`, simple replies, one
//! request at a time.
//!
//! Called by `spline dev --check`, and to find out the properties of an existing export. Knows: NBD
//! proto.md. Must not know: nebd, volumes, the cluster. Limits: every read and write of the socket
//! has the caller's timeout.

pub(crate) use spline_export::NbdAddress;

use spline_export::nbd::*;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// The same bits in both directions.
const HANDSHAKE_FLAGS: u16 = FLAG_FIXED_NEWSTYLE | FLAG_NO_ZEROES;
/// Longest option reply that is read; longer ones are a defect of the server.
const OPTION_REPLY_BYTES_MAX: u32 = 64 << 10;

/// Why a request of this client did not succeed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NbdError {
    /// The connection failed or timed out.
    #[error("nbd connection failed")]
    Io(#[from] io::Error),
    /// The server broke the protocol.
    #[error("nbd server broke the protocol: {what} value={value:#x}")]
    Protocol {
        /// What was wrong.
        what: &'static str,
        /// The value that was sent.
        value: u64,
    },
    /// The server refused the export.
    #[error("nbd export is refused: export={export:?} code={code:#x} message={message:?}")]
    Refused {
        /// The export asked for.
        export: String,
        /// The option reply's type.
        code: u32,
        /// The server's words.
        message: String,
    },
    /// The server answered a request with an error number.
    #[error("nbd request failed: request={request} errno={errno}")]
    Server {
        /// Which request.
        request: &'static str,
        /// The error number of NBD proto.md.
        errno: u32,
    },
}

trait Duplex: Read + Write + Send {}
impl<T: Read + Write + Send> Duplex for T {}

/// A connection in transmission mode.
pub(crate) struct NbdClient {
    stream: Box<dyn Duplex>,
    size: u64,
    flags: u16,
    cookie: u64,
}

impl NbdClient {
    /// Connects and enters transmission for `export`. `timeout` holds for the connection and for
    /// every later wait.
    ///
    /// # Errors
    /// See [`NbdError`].
    pub(crate) fn connect(
        address: &NbdAddress,
        export: &str,
        timeout: Duration,
    ) -> Result<Self, NbdError> {
        let stream: Box<dyn Duplex> = match address {
            NbdAddress::Unix(path) => {
                let stream = UnixStream::connect(path)?;
                stream.set_read_timeout(Some(timeout))?;
                stream.set_write_timeout(Some(timeout))?;
                Box::new(stream)
            }
            NbdAddress::Tcp(address) => {
                let stream = TcpStream::connect_timeout(address, timeout)?;
                stream.set_nodelay(true)?;
                stream.set_read_timeout(Some(timeout))?;
                stream.set_write_timeout(Some(timeout))?;
                Box::new(stream)
            }
        };
        Self::handshake(stream, export)
    }

    fn handshake(mut stream: Box<dyn Duplex>, export: &str) -> Result<Self, NbdError> {
        expect("greeting magic", read_u64(&mut stream)?, INIT_MAGIC)?;
        expect("option magic", read_u64(&mut stream)?, OPTION_MAGIC)?;
        let flags = read_u16(&mut stream)?;
        expect("handshake flags", u64::from(flags & HANDSHAKE_FLAGS), u64::from(HANDSHAKE_FLAGS))?;
        let mut hello = u32::from(HANDSHAKE_FLAGS).to_be_bytes().to_vec();
        hello.extend(OPTION_MAGIC.to_be_bytes());
        hello.extend(OPT_GO.to_be_bytes());
        hello.extend((export.len() as u32 + 6).to_be_bytes());
        hello.extend((export.len() as u32).to_be_bytes());
        hello.extend(export.as_bytes());
        hello.extend(0u16.to_be_bytes());
        stream.write_all(&hello)?;
        let (size, flags) = read_go_replies(&mut stream, export)?;
        Ok(Self { stream, size, flags, cookie: 0 })
    }

    /// Bytes of the export.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Whether the export refuses writes.
    pub(crate) fn is_read_only(&self) -> bool {
        self.flags & FLAG_READ_ONLY != 0
    }

    /// Reads `buffer.len()` bytes at `offset`.
    ///
    /// # Errors
    /// See [`NbdError`].
    pub(crate) fn read(&mut self, offset: u64, buffer: &mut [u8]) -> Result<(), NbdError> {
        self.send(CMD_READ, offset, buffer.len() as u32, &[])?;
        self.receive("read")?;
        Ok(self.stream.read_exact(buffer)?)
    }

    /// Writes `data` at `offset`.
    ///
    /// # Errors
    /// See [`NbdError`].
    pub(crate) fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), NbdError> {
        self.send(CMD_WRITE, offset, data.len() as u32, data)?;
        self.receive("write")
    }

    /// Makes all writes that were answered before durable.
    ///
    /// # Errors
    /// See [`NbdError`].
    pub(crate) fn flush(&mut self) -> Result<(), NbdError> {
        self.send(CMD_FLUSH, 0, 0, &[])?;
        self.receive("flush")
    }

    /// Discards a range.
    ///
    /// # Errors
    /// See [`NbdError`].
    pub(crate) fn trim(&mut self, offset: u64, length: u32) -> Result<(), NbdError> {
        self.send(CMD_TRIM, offset, length, &[])?;
        self.receive("trim")
    }

    /// Fills a range with zeros.
    ///
    /// # Errors
    /// See [`NbdError`].
    pub(crate) fn write_zeroes(&mut self, offset: u64, length: u32) -> Result<(), NbdError> {
        self.send(CMD_WRITE_ZEROES, offset, length, &[])?;
        self.receive("write_zeroes")
    }

    /// Ends the session; the server closes the connection.
    ///
    /// # Errors
    /// See [`NbdError`].
    pub(crate) fn disconnect(mut self) -> Result<(), NbdError> {
        Ok(self.send(CMD_DISC, 0, 0, &[])?)
    }

    fn send(&mut self, command: u16, offset: u64, length: u32, data: &[u8]) -> io::Result<()> {
        self.cookie += 1;
        let mut request = Vec::with_capacity(28 + data.len());
        request.extend(REQUEST_MAGIC.to_be_bytes());
        request.extend(0u16.to_be_bytes());
        request.extend(command.to_be_bytes());
        request.extend(self.cookie.to_be_bytes());
        request.extend(offset.to_be_bytes());
        request.extend(length.to_be_bytes());
        request.extend(data);
        self.stream.write_all(&request)
    }

    /// `request` names the request in an error.
    fn receive(&mut self, request: &'static str) -> Result<(), NbdError> {
        let magic = read_u32(&mut self.stream)?;
        expect("reply magic", u64::from(magic), u64::from(SIMPLE_REPLY_MAGIC))?;
        let errno = read_u32(&mut self.stream)?;
        expect("cookie", read_u64(&mut self.stream)?, self.cookie)?;
        match errno {
            0 => Ok(()),
            errno => Err(NbdError::Server { request, errno }),
        }
    }
}

/// Reads the replies to `NBD_OPT_GO` up to the last one. Returns the export's size and flags.
fn read_go_replies(stream: &mut impl Read, export: &str) -> Result<(u64, u16), NbdError> {
    let mut found = None;
    loop {
        expect("option reply magic", read_u64(stream)?, OPTION_REPLY_MAGIC)?;
        expect("option of the reply", u64::from(read_u32(stream)?), u64::from(OPT_GO))?;
        let code = read_u32(stream)?;
        let length = read_u32(stream)?;
        if length > OPTION_REPLY_BYTES_MAX {
            return Err(NbdError::Protocol {
                what: "option reply is too long",
                value: u64::from(length),
            });
        }
        let mut data = vec![0; length as usize];
        stream.read_exact(&mut data)?;
        match code {
            REP_ACK => {
                return found.ok_or(NbdError::Protocol {
                    what: "no export information before the ack",
                    value: 0,
                });
            }
            REP_INFO => found = export_information(&data)?.or(found),
            code => {
                let message = String::from_utf8_lossy(&data).into_owned();
                return Err(NbdError::Refused { export: export.to_owned(), code, message });
            }
        }
    }
}

/// The size and flags in an `NBD_INFO_EXPORT`; `None` for other information.
fn export_information(data: &[u8]) -> Result<Option<(u64, u16)>, NbdError> {
    let malformed =
        NbdError::Protocol { what: "malformed information, bytes", value: data.len() as u64 };
    match data.split_first_chunk::<2>() {
        Some((kind, rest)) if u16::from_be_bytes(*kind) == INFO_EXPORT => {
            match rest.split_first_chunk::<8>() {
                Some((size, [high, low])) => {
                    Ok(Some((u64::from_be_bytes(*size), u16::from_be_bytes([*high, *low]))))
                }
                _ => Err(malformed),
            }
        }
        Some(_) => Ok(None),
        None => Err(malformed),
    }
}

fn expect(what: &'static str, value: u64, wanted: u64) -> Result<(), NbdError> {
    if value == wanted { Ok(()) } else { Err(NbdError::Protocol { what, value }) }
}

fn read_u64(stream: &mut impl Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    stream.read_exact(&mut bytes).map(|()| u64::from_be_bytes(bytes))
}

fn read_u32(stream: &mut impl Read) -> io::Result<u32> {
    let mut bytes = [0; 4];
    stream.read_exact(&mut bytes).map(|()| u32::from_be_bytes(bytes))
}

fn read_u16(stream: &mut impl Read) -> io::Result<u16> {
    let mut bytes = [0; 2];
    stream.read_exact(&mut bytes).map(|()| u16::from_be_bytes(bytes))
}

#[cfg(test)]
mod tests;
