//! The data of Identify and of the log pages. The comments give the fields' names in the
//! specification. A page ends with its last byte that may be other than zero. Pure.

use super::command::{DATA_BYTES_MAX, DISCOVERY_NQN, NAMESPACE, QUEUE_ENTRIES_MAX};
use super::pdu::CAPSULE_BYTES_MAX;
use spline_export::nvme::Subsystem;
use spline_types::limits::{CHUNK_BLOCK_BYTES, CHUNK_PART_BYTES};

/// 1.3.0.
pub(super) const VERSION: u64 = 0x1_03_00;
/// The notices that a host may turn on: a namespace has changed, and its access has.
pub(super) const NAMESPACE_NOTICE: u32 = 1 << 8;
pub(super) const ACCESS_NOTICE: u32 = 1 << 11;
/// Most requests for events of one controller.
pub(super) const EVENT_REQUESTS_MAX: usize = 4;

/// The cluster writes all or nothing of a write within one aligned range of so many bytes
/// (`write_is_atomic`). Other storage does not, but only the cluster's volumes have NVMe exports.
const ATOMIC_WRITE_BYTES: u32 = 16 << 10;
const _: () = assert!(CHUNK_PART_BYTES.is_multiple_of(ATOMIC_WRITE_BYTES));

/// Whether the namespace can be used through this portal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Access {
    /// Otherwise it is inaccessible.
    pub(super) is_optimized: bool,
    /// How often that has changed.
    pub(super) changes: u64,
}

#[derive(Default)]
struct Page(Vec<u8>);

impl Page {
    fn bytes(&mut self, at: usize, bytes: &[u8]) {
        self.0.resize(self.0.len().max(at + bytes.len()), 0);
        self.0[at..at + bytes.len()].copy_from_slice(bytes);
    }

    fn text(&mut self, at: usize, width: usize, text: &str) {
        self.bytes(at, format!("{text:width$.width$}").as_bytes());
    }

    /// Each field is its offset, its bytes and its value.
    fn numbers(&mut self, fields: &[(usize, usize, u64)]) {
        for (at, width, value) in fields {
            self.bytes(*at, &value.to_le_bytes()[..*width]);
        }
    }
}

/// Identify Controller. Without a subsystem it is that of discovery.
pub(super) fn controller(id: u16, subsystem: Option<&Subsystem>) -> Vec<u8> {
    let mut page = Page::default();
    let serial = u128::from_be_bytes(subsystem.map_or([0; 16], |it| it.uuid));
    page.text(4, 20, &format!("{serial:032x}"));
    page.text(24, 40, "Spline");
    page.text(64, 8, spline_process::VERSION);
    page.bytes(768, subsystem.map_or(DISCOVERY_NQN, |it| &it.nqn).as_bytes());
    page.numbers(&[
        (77, 1, (DATA_BYTES_MAX / 4096).ilog2().into()), // MDTS
        (78, 2, id.into()),                              // CNTLID
        (80, 4, VERSION),                                // VER
        (111, 1, if subsystem.is_some() { 1 } else { 2 }), // CNTRLTYPE
        (259, 1, EVENT_REQUESTS_MAX as u64 - 1),         // AERL
        (261, 1, 1 << 2),                                // LPA: logs have offsets
        (320, 2, 10),                                    // KAS: a second
        (514, 2, QUEUE_ENTRIES_MAX.into()),              // MAXCMD
        (536, 4, 1 | 1 << 20),                           // SGLS: also into the capsule
    ]);

    // VWC stays 0: the cluster has no volatile cache.
    if subsystem.is_some() {
        page.numbers(&[
            (76, 1, 0b1011),                                    // CMIC: ports, controllers, ANA
            (92, 4, (NAMESPACE_NOTICE | ACCESS_NOTICE).into()), // OAES
            (96, 4, 1),                                         // CTRATT: long host ids
            (260, 1, 0b11),                                     // FRMW: one slot, read-only
            (342, 1, 30),                                       // ANATT, seconds
            (343, 1, 0b101),                                    // ANACAP: optimized, inaccessible
            (344, 4, 1),                                        // ANAGRPMAX
            (348, 4, 1),                                        // NANAGRPID
            (512, 2, 0x44_66),                                  // SQES, CQES
            (516, 4, 1),                                        // NN
            (520, 2, 0b1100),                                   // ONCS: deallocate, write zeroes
            (540, 4, 1),                                        // MNAN
            (1792, 4, (64 + CAPSULE_BYTES_MAX as u64) / 16),    // IOCCSZ
            (1796, 4, 1),                                       // IORCSZ
            (1803, 1, 1),                                       // MSDBD
        ]);
    }
    page.0
}

/// Identify Namespace.
pub(super) fn namespace(subsystem: &Subsystem) -> Vec<u8> {
    let block = u64::from(subsystem.block_size);
    let blocks = subsystem.size_bytes / block;
    let [write, deallocate, atomic] = [CHUNK_BLOCK_BYTES, CHUNK_PART_BYTES, ATOMIC_WRITE_BYTES]
        .map(|it| u64::from(it) / block - 1);

    let mut page = Page::default();
    page.numbers(&[
        (0, 8, blocks),                 // NSZE
        (8, 8, blocks),                 // NCAP
        (16, 8, blocks),                // NUSE
        (24, 1, 1 << 4 | 1 << 1),       // NSFEAT: the preferred and atomic sizes are valid
        (30, 1, 1),                     // NMIC: shared
        (33, 1, 0b1001),                // DLFEAT: reads zeros, write zeroes may deallocate
        (34, 2, atomic),                // NAWUN
        (36, 2, atomic),                // NAWUPF
        (40, 2, atomic),                // NABSN
        (44, 2, atomic),                // NABSPF
        (64, 2, write),                 // NPWG
        (66, 2, write),                 // NPWA
        (68, 2, deallocate),            // NPDG
        (70, 2, deallocate),            // NPDA
        (72, 2, write),                 // NOWS
        (92, 4, NAMESPACE.into()),      // ANAGRPID
        (130, 1, block.ilog2().into()), // LBADS
    ]);
    page.0
}

/// The identification descriptors of the namespace: its UUID.
pub(super) fn descriptors(subsystem: &Subsystem) -> Vec<u8> {
    [&[3, 16, 0, 0], &subsystem.uuid[..]].concat()
}

/// The log of asymmetric namespace access.
pub(super) fn access(access: Access, groups_only: bool) -> Vec<u8> {
    let listed = u64::from(!groups_only);
    let mut page = Page::default();
    page.numbers(&[
        (0, 8, access.changes),                           // CHGC
        (8, 2, 1),                                        // NAGD
        (16, 4, NAMESPACE.into()),                        // AGID
        (20, 4, listed),                                  // NNV
        (24, 8, access.changes + 1),                      // CHGC
        (32, 1, if access.is_optimized { 1 } else { 3 }), // ANAS
        (48, 4, listed * u64::from(NAMESPACE)),           // NSID
    ]);
    page.0
}

/// The discovery log: each portal of each subsystem.
pub(super) fn discovery<'a>(
    generation: u64,
    subsystems: impl Iterator<Item = &'a Subsystem>,
) -> Vec<u8> {
    let mut page = Page::default();
    let mut count = 0;
    for subsystem in subsystems {
        for (port, address) in (1..).zip(&subsystem.portals) {
            count += 1;
            let at = 1024 * count;
            page.numbers(&[
                (at, 1, 3),                                         // TRTYPE: TCP
                (at + 1, 1, if address.is_ipv4() { 1 } else { 2 }), // ADRFAM
                (at + 2, 1, 2),                                     // SUBTYPE: NVM
                (at + 4, 2, port),                                  // PORTID
                (at + 6, 2, 0xffff),                                // CNTLID: dynamic
                (at + 8, 2, 32),                                    // ASQSZ
            ]);
            page.text(at + 32, 32, &address.port().to_string());
            page.bytes(at + 256, subsystem.nqn.as_bytes());
            page.text(at + 512, 256, &address.ip().to_string());
        }
    }
    page.numbers(&[(0, 8, generation), (8, 8, count as u64)]);
    page.0
}
