//! An export of either kind, and a client that starts and stops its queue as QEMU does in a
//! migration.

use anyhow::{Context, ensure};
use spline_conformance::guest::message::{request, u32s};
use spline_conformance::guest::{Guest, OK, Piece, Setup, header, kind};
use spline_harness::cluster::START_LIMIT;
use spline_harness::migrating_guest::Disk;
use spline_harness::nbd::{Connection, Kind, Receiver, Sender};
use spline_harness::{Export, Host, VhostExport};

/// Writes in flight when the queue stops.
pub(super) const DEPTH: u64 = 32;
const DATA: [u8; 4096] = [0x5a; 4096];
const SECTOR: u64 = 512;

#[derive(Clone, Copy)]
pub(super) enum Protocol {
    Nbd,
    Vhost,
}

impl Protocol {
    pub(super) const ALL: [Self; 2] = [Self::Nbd, Self::Vhost];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Nbd => "NBD",
            Self::Vhost => "vhost-user-blk",
        }
    }
}

pub(super) enum AnyExport {
    Nbd(Export),
    Vhost(VhostExport),
}

impl AnyExport {
    pub(super) fn waiting(host: &Host, protocol: Protocol, volume: &str) -> anyhow::Result<Self> {
        match protocol {
            Protocol::Nbd => host.nbd(volume, &["--migrate"]).map(Self::Nbd),
            Protocol::Vhost => host.vhost(volume, &["--migrate"]).map(Self::Vhost),
        }
    }

    pub(super) fn disk(&self) -> Disk {
        match self {
            Self::Nbd(export) => Disk::Nbd(export.uri()),
            Self::Vhost(export) => Disk::Vhost(export.socket.clone()),
        }
    }

    pub(super) fn end(self) -> anyhow::Result<()> {
        let (Self::Nbd(Export { mut nebd, .. }) | Self::Vhost(VhostExport { mut nebd, .. })) = self;
        nebd.terminate(START_LIMIT).map(drop)
    }
}

pub(super) enum Client {
    Nbd(Sender, Receiver),
    Vhost(Box<Guest>),
}

impl Client {
    /// What QEMU does when it starts.
    pub(super) fn connect(export: &AnyExport) -> anyhow::Result<Self> {
        match export {
            AnyExport::Nbd(export) => {
                let mut connection = Connection::open(&export.socket, &export.volume, START_LIMIT)?;
                connection.read(0, SECTOR as u32)?;
                connection.split().map(|(sender, receiver)| Self::Nbd(sender, receiver))
            }
            AnyExport::Vhost(export) => {
                let setup = Setup { inflight: true, ..Setup::default() };
                Ok(Self::Vhost(Box::new(Guest::greeted(&export.socket, setup)?)))
            }
        }
    }

    /// What QEMU does when it lets the guest run.
    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        match self {
            Self::Nbd(..) => Ok(()),
            Self::Vhost(guest) => guest.start(),
        }
    }

    pub(super) fn write(&mut self, offset: u64) -> anyhow::Result<()> {
        match self {
            Self::Nbd(sender, receiver) => {
                sender.send(Kind::Write, 0, offset, DATA.len() as u32, &DATA)?;
                succeeded(receiver)
            }
            Self::Vhost(guest) => guest.write(offset / SECTOR, &DATA),
        }
    }

    /// Sends [`DEPTH`] writes from `offset` on, waits for them, and stops the queue.
    pub(super) fn stop_under_load(&mut self, offset: u64) -> anyhow::Result<()> {
        let mut offsets = (0..DEPTH).map(|block| offset + block * DATA.len() as u64);
        match self {
            Self::Nbd(sender, receiver) => {
                offsets.try_for_each(|at| {
                    sender.send(Kind::Write, at, at, DATA.len() as u32, &DATA)
                })?;
                (0..DEPTH).try_for_each(|_| succeeded(receiver))?;
                sender.send(Kind::Flush, 0, 0, 0, &[])?;
                succeeded(receiver)
            }
            Self::Vhost(guest) => {
                let write = |at| {
                    guest.ask(
                        0,
                        &[
                            Piece::Out(header(kind::OUT, at / SECTOR)),
                            Piece::Out(DATA.to_vec()),
                            Piece::In(1),
                        ],
                    )
                };
                let chains = offsets.map(write).collect::<anyhow::Result<Vec<_>>>()?;
                // A device that is stopped at once may leave requests in the queue, which would
                // make the stop look shorter.
                (0..DEPTH).try_for_each(|_| guest.used(0).map(drop))?;
                for chain in chains {
                    ensure!(
                        guest.memory.read(chain.status(), 1)? == [OK],
                        "a write failed: head={}",
                        chain.head
                    );
                }
                guest.raw.call(request::GET_VRING_BASE, &u32s(&[0, 0]), &[]).map(drop)
            }
        }
    }
}

fn succeeded(receiver: &mut Receiver) -> anyhow::Result<()> {
    let reply = receiver.reply()?.context("connection ended")?;
    ensure!(reply.errno == 0, "a request failed: errno={}", reply.errno);
    Ok(())
}
