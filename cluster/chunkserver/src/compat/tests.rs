//! Directories of older versions, which are converted also if the first attempt was interrupted.

use super::*;
use crate::state_machine::ReplicaFiles;
use crate::store::slot_io::tests::{Running, wait};
use crate::store::{ChunkStore, Disk, StoreError, checksum};
use prometheus_client::metrics::counter::Counter;
use spline_types::{ChunkIndex, ChunkRange, ClusterLevel, VolumeId};

const COPYSET: CopysetId = CopysetId::new(5);

fn id(index: u32) -> ChunkId {
    ChunkId { volume: VolumeId::new(7), index: ChunkIndex::new(index) }
}

fn header(id: ChunkId, generation: u64, block: usize) -> Vec<u8> {
    let mut out = CHUNK_MAGIC.to_vec();
    out.extend(CHUNK_VERSION.to_le_bytes());
    out.extend(id.index.get().to_le_bytes());
    out.extend(id.volume.get().to_le_bytes());
    out.extend(generation.to_le_bytes());
    out.resize(CRC_AT, 0);
    out[BITS_AT + block / 8] |= 1 << (block % 8);
    out.extend(crc32c(&out).to_le_bytes());
    out.resize(HEADER_BYTES, 0);
    out
}

/// Writes a chunk's own file in which a single block has data.
fn write_chunk(path: &Path, id: ChunkId, block: usize, byte: u8) {
    let data = [byte; 4096];
    let file = File::create(path).expect("creates");
    file.write_all_at(&header(id, 1, 0), 0).expect("writes");
    file.write_all_at(&header(id, 2, block), 4096).expect("writes");
    let sum = checksum::BlockId::of_chunk(id, block as u32).sum(checksum::SumKind::Crc, &data);
    file.write_all_at(&sum.to_le_bytes(), 8192 + 4 * block as u64).expect("writes");
    file.write_all_at(&data, 24_576 + 4096 * block as u64).expect("writes");
    file.set_len(24_576 + (16 << 20)).expect("grows");
}

fn sealed(parts: &[&[u8]]) -> Vec<u8> {
    let mut bytes = parts.concat();
    bytes.extend(crc32c(&bytes).to_le_bytes());
    bytes
}

/// A checkpoint of version 2 at entry 3, which names these chunks.
fn meta(chunks: &[ChunkId]) -> Vec<u8> {
    let position =
        [&[1][..], &1u64.to_le_bytes(), &2u64.to_le_bytes(), &3u64.to_le_bytes()].concat();
    let ids: Vec<u8> = chunks
        .iter()
        .flat_map(|id| [&id.volume.get().to_le_bytes()[..], &id.index.get().to_le_bytes()].concat())
        .collect();
    let count = (chunks.len() as u32).to_le_bytes();
    sealed(&[b"SPLCSMET\x02\0\0\0\x05\0\0\0", &position, &[0; 12], &count, &ids, &[0; 4]])
}

/// A directory with three chunks: one in its place, one whose file is missing, and one that is
/// still in `incoming/`.
fn older(dir: &Path) -> PathBuf {
    let replica = dir.join("copysets/5");
    for part in ["chunks", "incoming"] {
        fs::create_dir_all(replica.join(part)).expect("makes");
    }
    fs::create_dir(dir.join("pool")).expect("makes");
    fs::write(dir.join("pool/free-3"), b"zeros").expect("writes");
    let file = |part: &str, index: u32| replica.join(part).join(format!("{:016x}-{index:08x}", 7));
    write_chunk(&file("chunks", 0), id(0), 4095, 1);
    write_chunk(&file("incoming", 2), id(2), 3, 2);
    write_chunk(&file("chunks", 2), id(2), 3, 9);
    fs::write(replica.join(META), meta(&[id(0)])).expect("writes");
    let inner = meta(&[id(0), id(1), id(2)]);
    let length = (inner.len() as u32).to_le_bytes();
    let incoming = [&[1, 0, 0, 0][..], &7u64.to_le_bytes(), &2u32.to_le_bytes()].concat();
    let plan = sealed(&[b"SPLCSADO\x01\0\0\0", &length, &inner, &incoming]);
    fs::write(replica.join(ADOPTION), plan).expect("writes");
    replica
}

#[test]
fn chunks_lie_where_they_lay() {
    let dir = tempfile::tempdir().expect("tempdir");
    let replica = older(dir.path());

    // The first attempt was interrupted after it had written everything.
    for _ in 0..2 {
        convert(dir.path(), Level::FIRST).expect("converts");
        assert!(
            replica.join(META).exists() && replica.join(CHUNKS).exists(),
            "an older build can still start"
        );
    }

    for _ in 0..2 {
        clean_up(dir.path()).expect("cleans up");
        let names = |dir: &Path| {
            let mut names: Vec<_> = fs::read_dir(dir)
                .expect("lists")
                .map(|entry| entry.expect("entry").file_name())
                .collect();
            names.sort();
            names
        };
        assert_eq!(names(&replica), ["checkpoint"]);
        assert_eq!(names(&dir.path().join("pool")), ["chunk-00000000", "chunk-00000200"]);
    }

    let running = Running::open(&dir.path().join("pool"), 0);
    let disk = Disk::new(Arc::clone(&running.io), Counter::default(), ClusterLevel::default());
    let found = ReplicaFiles::load(&disk, COPYSET, &replica).expect("loads");
    disk.slabs.serve(true);
    assert_eq!(found.meta.position.map(|position| position.index), Some(3));
    let store = ChunkStore::new(disk, COPYSET, &found.meta.maps);

    let read = |index, block: u32| {
        let range = ChunkRange::new(block * 4096, 4096).expect("inside");
        wait(store.read(id(index), range)).map(Vec::from)
    };
    assert_eq!(read(0, 4095).expect("reads"), [1; 4096]);
    assert_eq!(read(0, 0).expect("the newer header counts"), [0; 4096]);
    assert_eq!(read(2, 3).expect("reads"), [2; 4096]);
    assert!(matches!(read(1, 0), Err(StoreError::Corrupt { .. })));
    assert_eq!(wait(store.lost()), [id(1).into()]);
}
