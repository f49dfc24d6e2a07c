//! The entries of NVMe's queues: commands, and the statuses that complete them. Pure.

use spline_types::{Fault, Invalid};
use std::time::Duration;

/// Most data of one command, bytes.
pub const DATA_BYTES_MAX: usize = 1 << 20;
/// Most commands of one queue that are not completed.
pub const QUEUE_ENTRIES_MAX: u16 = 128;
/// Most IO queues of a controller. One thread serves them all, so more would only take memory.
pub const IO_QUEUES_MAX: u16 = 4;
/// The id of the only namespace, and of its ANA group.
pub const NAMESPACE: u32 = 1;
/// The name of the subsystem that lists the others.
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";

const FABRICS: u8 = 0x7f;
const CONNECT: u8 = 1;
const FLUSH: u8 = 0;
const WRITE: u8 = 1;
const READ: u8 = 2;
const WRITE_ZEROES: u8 = 8;
const MANAGE_DATASET: u8 = 9;
/// Bits of dword 12 of a write.
const FORCE_UNIT_ACCESS: u32 = 1 << 30;
const DEALLOCATE_ZEROES: u32 = 1 << 25;
/// A bit of dword 11 of Dataset Management.
const DEALLOCATE_RANGES: u32 = 1 << 2;
/// Types of the descriptor that says where a command's data is.
const IN_CAPSULE: u8 = 0x01;
const BY_TRANSPORT: u8 = 0x5a;

/// The status field without the phase bit: code, type of code, and "do not retry".
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Status(pub u16);

const FINAL: u16 = 1 << 14;

#[allow(missing_docs, reason = "the names are those of the specification")]
impl Status {
    pub const SUCCESS: Self = Self(0);
    pub const INVALID_OPCODE: Self = Self(FINAL | 0x01);
    pub const INVALID_FIELD: Self = Self(FINAL | 0x02);
    pub const INTERNAL_ERROR: Self = Self(FINAL | 0x06);
    pub const INVALID_NAMESPACE: Self = Self(FINAL | 0x0b);
    pub const SEQUENCE_ERROR: Self = Self(FINAL | 0x0c);
    pub const SGL_LENGTH_INVALID: Self = Self(FINAL | 0x0f);
    pub const SGL_TYPE_INVALID: Self = Self(FINAL | 0x11);
    pub const WRITE_PROTECTED: Self = Self(FINAL | 0x20);
    pub const TRANSIENT_TRANSPORT_ERROR: Self = Self(0x22);
    pub const LBA_OUT_OF_RANGE: Self = Self(FINAL | 0x80);
    pub const CAPACITY_EXCEEDED: Self = Self(FINAL | 0x81);
    pub const EVENT_LIMIT_EXCEEDED: Self = Self(FINAL | 0x105);
    pub const INVALID_LOG_PAGE: Self = Self(FINAL | 0x109);
    pub const INCOMPATIBLE_FORMAT: Self = Self(FINAL | 0x180);
    pub const CONTROLLER_BUSY: Self = Self(0x181);
    // These two are not final, or Linux would give the disk up at a portal that is a moment behind.
    pub const INVALID_PARAMETERS: Self = Self(0x182);
    pub const INVALID_HOST: Self = Self(0x184);
    pub const AUTHENTICATION_REQUIRED: Self = Self(FINAL | 0x191);
    pub const UNRECOVERED_READ_ERROR: Self = Self(FINAL | 0x281);
    pub const ANA_INACCESSIBLE: Self = Self(0x302);
}

impl From<Fault> for Status {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Invalid(Invalid::PastEnd) => Self::LBA_OUT_OF_RANGE,
            Fault::Invalid(_) | Fault::Unsupported => Self::INVALID_FIELD,
            Fault::ReadOnly => Self::WRITE_PROTECTED,
            Fault::NoSpace => Self::CAPACITY_EXCEEDED,
            Fault::Fenced => Self::ANA_INACCESSIBLE,
            Fault::Corrupt => Self::UNRECOVERED_READ_ERROR,
            Fault::Unavailable(_) | Fault::Internal => Self::INTERNAL_ERROR,
        }
    }
}

/// The little-endian number in `N` bytes at `at`, which the caller knows to be there.
pub(super) fn number<const N: usize>(bytes: &[u8], at: usize) -> u64 {
    let mut all = [0; 8];
    all[..N].copy_from_slice(&bytes[at..at + N]);
    u64::from_le_bytes(all)
}

/// A submission queue entry, not checked yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Command(pub [u8; 64]);

/// How the data of a command travels.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Transfer {
    None,
    InCapsule,
    FromHost,
    ToHost,
}

impl Command {
    pub(super) const fn opcode(&self) -> u8 {
        self.0[0]
    }

    pub(super) fn id(&self) -> u16 {
        number::<2>(&self.0, 2) as u16
    }

    pub(super) fn namespace(&self) -> u32 {
        self.dword(1)
    }

    pub(super) fn dword(&self, index: usize) -> u32 {
        number::<4>(&self.0, 4 * index) as u32
    }

    /// The dword with this index, and the next one above it.
    pub(super) fn qword(&self, index: usize) -> u64 {
        number::<8>(&self.0, 4 * index)
    }

    /// The type of a command of NVMe over Fabrics.
    pub(super) fn fabrics_type(&self) -> Option<u8> {
        (self.opcode() == FABRICS).then_some(self.0[4])
    }

    pub(super) fn data_bytes(&self) -> usize {
        self.dword(8) as usize
    }

    /// The low bits of each opcode tell the direction.
    pub(super) fn sends_data(&self) -> bool {
        self.fabrics_type().unwrap_or(self.opcode()) & 1 == 1
    }

    /// Checks where the data is, given how many bytes have come in the capsule.
    pub(super) fn transfer(&self, in_capsule: usize) -> Result<Transfer, Status> {
        let (bytes, is_fused) = (self.data_bytes(), self.0[1] & 3 != 0);
        match (self.0[39], self.sends_data()) {
            _ if is_fused || bytes > DATA_BYTES_MAX => Err(Status::INVALID_FIELD),
            _ if bytes == 0 => Ok(Transfer::None),
            (IN_CAPSULE, true) if bytes == in_capsule && self.qword(6) == 0 => {
                Ok(Transfer::InCapsule)
            }
            (IN_CAPSULE, true) => Err(Status::SGL_LENGTH_INVALID),
            // A connection changes its process with its Connect, so that must come in one piece.
            (BY_TRANSPORT, true) if self.opcode() != FABRICS => Ok(Transfer::FromHost),
            (BY_TRANSPORT, false) => Ok(Transfer::ToHost),
            _ => Err(Status::SGL_TYPE_INVALID),
        }
    }
}

/// Logical blocks, not checked against the namespace yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Blocks {
    pub(super) first: u64,
    pub(super) count: u64,
}

impl Blocks {
    /// Bytes of an entry in the list of Dataset Management.
    pub(super) const ENTRY_BYTES: usize = 16;

    pub(super) fn of_entry(entry: &[u8]) -> Self {
        Self { first: number::<8>(entry, 8), count: number::<4>(entry, 4) }
    }
}

/// A command of an IO queue. With `fua`, a change must be durable before its completion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum IoCommand {
    Flush,
    Read {
        blocks: Blocks,
    },
    Write {
        blocks: Blocks,
        fua: bool,
    },
    WriteZeroes {
        blocks: Blocks,
        fua: bool,
        deallocates: bool,
    },
    /// Its data is a list of so many entries. Unless it `deallocates` them, they are only hints.
    ManageDataset {
        entries: usize,
        deallocates: bool,
    },
}

impl IoCommand {
    pub(super) fn of(command: &Command) -> Result<Self, Status> {
        // Counts are sent less one.
        let count = u64::from(command.dword(12) as u16) + 1;
        let blocks = Blocks { first: command.qword(10), count };
        let has = |dword, bit| command.dword(dword) & bit != 0;
        let fua = has(12, FORCE_UNIT_ACCESS);

        Ok(match command.opcode() {
            FLUSH => Self::Flush,
            READ => Self::Read { blocks },
            WRITE => Self::Write { blocks, fua },
            WRITE_ZEROES => {
                Self::WriteZeroes { blocks, fua, deallocates: has(12, DEALLOCATE_ZEROES) }
            }
            MANAGE_DATASET => Self::ManageDataset {
                entries: usize::from(command.dword(10) as u8) + 1,
                deallocates: has(11, DEALLOCATE_RANGES),
            },
            _ => return Err(Status::INVALID_OPCODE),
        })
    }
}

/// Who an initiator says that it is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Host {
    pub(super) nqn: String,
    id: Vec<u8>,
}

/// The first command of each queue.
#[derive(Debug)]
pub struct Connect {
    pub(super) host: Host,
    pub(super) subsystem: String,
    /// For an IO queue.
    pub(super) controller: u16,
    /// 0 is the admin queue.
    pub(super) queue: u16,
    pub(super) entries: u16,
    /// Zero: none.
    pub(super) keep_alive: Duration,
}

impl Connect {
    /// Reads the command and its data.
    ///
    /// # Errors
    /// If it is no valid Connect.
    pub fn of(command: &Command, data: &[u8]) -> Result<Self, Status> {
        let [format, queue, last] = [40, 42, 44].map(|at| number::<2>(&command.0, at) as u16);
        let fits = queue <= IO_QUEUES_MAX && (1..QUEUE_ENTRIES_MAX).contains(&last);
        match command.fabrics_type() {
            Some(CONNECT) if format != 0 => return Err(Status::INCOMPATIBLE_FORMAT),
            Some(CONNECT) if data.len() != 1024 || !fits => return Err(Status::INVALID_PARAMETERS),
            Some(CONNECT) => {}
            _ => return Err(Status::SEQUENCE_ERROR),
        }

        let nqn = |at: usize| {
            let text = std::ffi::CStr::from_bytes_until_nul(&data[at..at + 256]).ok();
            text.and_then(|it| it.to_str().ok())
                .map(str::to_owned)
                .ok_or(Status::INVALID_PARAMETERS)
        };
        Ok(Self {
            host: Host { nqn: nqn(512)?, id: data[..16].to_vec() },
            subsystem: nqn(256)?,
            controller: number::<2>(data, 16) as u16,
            queue,
            entries: last + 1,
            keep_alive: Duration::from_millis(command.dword(12).into()),
        })
    }
}
