//! An initiator of NVMe over TCP. It shares no code and no number with the target.

use crate::cluster::START_LIMIT;
use anyhow::{Context, bail, ensure};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

/// The name of the discovery subsystem.
pub const DISCOVERY: &str = "nqn.2014-08.org.nvmexpress.discovery";
/// The status of a command at a portal that does not serve.
pub const INACCESSIBLE: u16 = 0x302;
/// The block size of the volumes under test.
const BLOCK: u64 = 512;
/// Most data that it sends with a command.
const IN_CAPSULE: usize = 8192;

/// A submission queue entry, as dwords.
#[derive(Clone, Copy, Debug)]
pub struct Command(pub [u32; 16]);

impl Command {
    /// For namespace 1, with the dwords from 10 on and this much data.
    pub fn new(opcode: u8, dwords: &[u32], bytes: usize) -> Self {
        let mut all = [0; 16];
        [all[0], all[1], all[8]] = [0x4000 | u32::from(opcode), 1, bytes as u32];
        all[9] = 0x5a << 24;
        all[10..10 + dwords.len()].copy_from_slice(dwords);
        Self(all)
    }

    /// A read (2), a write (1) or write zeroes (8).
    pub fn io(opcode: u8, offset: u64, bytes: usize) -> Self {
        let (first, count) = (offset / BLOCK, bytes as u64 / BLOCK);
        let dwords = [first as u32, (first >> 32) as u32, count as u32 - 1];
        Self::new(opcode, &dwords, if opcode == 8 { 0 } else { bytes })
    }

    /// Get Log Page.
    pub fn log(page: u32, bytes: usize) -> Self {
        Self::new(2, &[page | (bytes as u32 / 4 - 1) << 16], bytes)
    }

    fn fabrics(kind: u32, dwords: &[u32], bytes: usize) -> Self {
        let mut command = Self::new(0x7f, dwords, bytes);
        command.0[1] = kind;
        command
    }
}

/// A completion queue entry.
#[derive(Clone, Copy, Debug)]
pub struct Completion {
    /// Of its command.
    pub id: u16,
    /// Type and code.
    pub status: u16,
    /// The first dword.
    pub result: u32,
}

/// Where to connect, and as whom.
#[derive(Clone, Debug)]
pub struct Path {
    /// The portal.
    pub portal: SocketAddr,
    /// The NQN of the subsystem.
    pub subsystem: String,
    /// That of the host.
    pub host: String,
    /// With digests of headers and data.
    pub digests: bool,
}

/// One connection.
#[derive(Debug)]
pub struct Queue {
    /// For bytes of the test's own.
    pub socket: TcpStream,
    digests: bool,
}

/// A controller with one IO queue.
#[derive(Debug)]
pub struct Controller {
    /// Queue 0.
    pub admin: Queue,
    /// Queue 1.
    pub io: Queue,
}

impl Path {
    /// Connects a queue. Returns the id of the controller too.
    ///
    /// # Errors
    /// Here and below: those of the socket, and what the target refuses or gets wrong.
    pub fn queue(&self, number: u32, controller: u16) -> anyhow::Result<(Queue, u16)> {
        let mut socket = TcpStream::connect(self.portal)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(START_LIMIT))?;
        let mut first = [0; 128];
        [first[2], first[4], first[11]] = [128, 128, 3 * u8::from(self.digests)];
        socket.write_all(&first)?;
        socket.read_exact(&mut first)?;
        ensure!(first[0] == 1 && (first[11] == 3) == self.digests, "{first:?}");

        let mut data = [0; 1024];
        data[16..18].copy_from_slice(&controller.to_le_bytes());
        data[256..][..self.subsystem.len()].copy_from_slice(self.subsystem.as_bytes());
        data[512..][..self.host.len()].copy_from_slice(self.host.as_bytes());
        let mut queue = Queue { socket, digests: self.digests };
        let id = queue.succeed(Command::fabrics(1, &[number << 16, 127], 1024), &mut data)?;
        if number == 0 {
            queue.succeed(Command::fabrics(0, &[0, 0x14, 0x46_0001], 0), &mut [])?;
        }
        Ok((queue, id as u16))
    }

    /// Connects a controller.
    pub fn connect(&self) -> anyhow::Result<Controller> {
        let (admin, id) = self.queue(0, 0xffff)?;
        Ok(Controller { admin, io: self.queue(1, id)?.0 })
    }
}

impl Controller {
    /// Reads the ANA log.
    pub fn is_optimized(&mut self) -> anyhow::Result<bool> {
        Ok(self.admin.fetch(Command::log(0x0c, 52))?[32] == 1)
    }
}

fn crc32c(bytes: &[u8]) -> [u8; 4] {
    let bit = |crc: u32, _| crc >> 1 ^ ((crc & 1) * 0x82f6_3b78);
    (!bytes.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), bit))).to_le_bytes()
}

impl Queue {
    fn digest(&self, bytes: &[u8]) -> Vec<u8> {
        if self.digests && !bytes.is_empty() { crc32c(bytes).into() } else { Vec::new() }
    }

    /// What precedes the data of a PDU.
    pub fn header(&self, kind: u8, dwords: &[u32], data_bytes: usize) -> Vec<u8> {
        let (has_data, digest) = (u8::from(data_bytes > 0), u8::from(self.digests));
        let length = 8 + 4 * dwords.len() as u8;
        let head = length + 4 * digest;
        let total = u32::from(head + 4 * digest * has_data) + data_bytes as u32;
        let flags = digest | (digest & has_data) << 1 | u8::from(kind == 6) << 2;

        let mut pdu = vec![kind, flags, length, head * has_data];
        pdu.extend([total].iter().chain(dwords).flat_map(|dword| dword.to_le_bytes()));
        pdu.extend(self.digest(&pdu));
        pdu
    }

    /// The PDU of a command. `data` is ignored unless the command sends it, and it is small.
    pub fn capsule(&self, id: u16, Command(mut dwords): Command, data: &[u8]) -> Vec<u8> {
        let data = if dwords[0] & 1 == 1 && data.len() <= IN_CAPSULE { data } else { &[] };
        dwords[0] |= u32::from(id) << 16;
        if !data.is_empty() {
            dwords[9] = 1 << 24;
        }
        [&self.header(4, &dwords, data.len()), data, &self.digest(data)].concat()
    }

    /// Sends that.
    pub fn submit(&mut self, id: u16, command: Command, data: &[u8]) -> anyhow::Result<()> {
        Ok(self.socket.write_all(&self.capsule(id, command, data))?)
    }

    fn read_checked(&mut self, bytes: &mut [u8]) -> anyhow::Result<()> {
        self.socket.read_exact(bytes)?;
        ensure!(bytes.len() != 24 || bytes[0] != 3, "terminated: reason={}", bytes[8]);
        let mut sent = vec![0; 4 * usize::from(self.digests)];
        self.socket.read_exact(&mut sent)?;
        ensure!(sent == self.digest(bytes), "wrong digest");
        Ok(())
    }

    /// Waits for the next completion. Data goes from and to `data`, for whichever command.
    pub fn complete(&mut self, data: &mut [u8]) -> anyhow::Result<Completion> {
        loop {
            let mut header = [0; 24];
            self.read_checked(&mut header)?;
            let [ids, offset, length, last] =
                [2, 3, 4, 5].map(|at| u32::from_le_bytes(header.as_chunks().0[at]));
            if header[0] == 5 {
                let status = (last >> 17) as u16 & 0x7ff;
                return Ok(Completion { id: last as u16, status, result: ids });
            }

            let part =
                data.get_mut(offset as usize..(offset + length) as usize).context("range")?;
            match header[0] {
                7 => self.read_checked(part)?,
                9 => {
                    self.socket.write_all(&self.header(
                        6,
                        &[ids, offset, length, 0],
                        part.len(),
                    ))?;
                    self.socket.write_all(part)?;
                    self.socket.write_all(&self.digest(part))?;
                }
                _ => bail!("unknown PDU: {header:?}"),
            }
        }
    }

    /// Executes one command.
    pub fn call(&mut self, command: Command, data: &mut [u8]) -> anyhow::Result<Completion> {
        self.submit(1, command, data)?;
        self.complete(data)
    }

    /// The same for one that must succeed. Returns its result.
    pub fn succeed(&mut self, command: Command, data: &mut [u8]) -> anyhow::Result<u32> {
        let Completion { status, result, .. } = self.call(command, data)?;
        ensure!(status == 0, "status={status:#x} {command:x?}");
        Ok(result)
    }

    /// The same for one that returns data.
    pub fn fetch(&mut self, command: Command) -> anyhow::Result<Vec<u8>> {
        let mut data = vec![0xee; command.0[8] as usize];
        self.succeed(command, &mut data).map(|_| data)
    }
}
