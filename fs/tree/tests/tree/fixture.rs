//! A file system in memory, used as the file server uses it. The fuzz target `files` shares it.

use bytes::Bytes;
use spline_files::limits::BLOCK_BYTES;
use spline_files::*;
use spline_tree::*;
use std::collections::BTreeMap;

pub(crate) const MIB: u64 = 1 << 20;
pub(crate) const BLOCK: usize = BLOCK_BYTES as usize;
pub(crate) const A: MountId = MountId(1);
pub(crate) const B: MountId = MountId(2);
pub(crate) const USER: User = User { uid: 10, gid: 20 };
pub(crate) const NOW: Time = Time { seconds: 100, nanoseconds: 7 };
const GARBAGE: [u8; BLOCK] = [0xEE; BLOCK];
const STEP_ROWS_MAX: usize = 1100;

#[derive(Clone, Default)]
pub(crate) struct Fixture {
    pub(crate) rows: Overlay<NoRows>,
    /// Blocks that were never written hold garbage, and freed ones keep their data.
    disk: BTreeMap<u64, Vec<u8>>,
    /// The objects of its tier.
    pub(crate) store: BTreeMap<ObjectId, Bytes>,
    /// Of the last transaction that succeeded.
    pub(crate) effects: Effects,
    pub(crate) touched: Vec<Ino>,
}

pub(crate) fn hello(mount: MountId) -> Hello {
    let (host, path) = ("h".into(), "/m".into());
    Hello { mount, is_new: true, host, path, user: USER, ..Hello::default() }
}

pub(crate) fn request(mount: MountId) -> Request {
    Request { mount, time: NOW, is_replay: false, grantee: Grantee(mount.0) }
}

impl Fixture {
    /// The smallest size that leaves room for data.
    pub(crate) fn new() -> Self {
        let mut fs = Self::default();
        fs.run(|tree| {
            tree.format(64 * MIB, Origin { volume: 3, generation: 4 }, NOW)?;
            [A, B].into_iter().try_for_each(|mount| tree.add_mount(&hello(mount)))
        })
        .unwrap();
        fs
    }

    pub(crate) fn run<T>(
        &mut self,
        call: impl FnOnce(&mut Tree) -> Result<T, Error>,
    ) -> Result<T, Errno> {
        let mut tree = Tree::new(&self.rows);
        let result = call(&mut tree);
        self.touched = tree.touched();
        let value = result.map_err(|error| match error {
            Error::Refused(errno) => errno,
            Error::Rows(error) => panic!("{error}"),
        })?;

        self.effects = tree.finish().unwrap();
        self.rows.apply(self.effects.rows.clone());
        for Piece { address, mut data } in self.effects.data.clone() {
            assert!(address >= RESERVED_BYTES && !data.is_empty());
            self.visit(address, data.len(), |bytes| {
                bytes.copy_from_slice(&data.split_to(bytes.len()));
            });
        }
        Ok(value)
    }

    pub(crate) fn step(&mut self, request: Request, change: &Change) -> Result<Progress, Errno> {
        let progress = self.run(|tree| tree.change(request, change))?;
        assert!(self.effects.rows.len() <= STEP_ROWS_MAX);
        Ok(progress)
    }

    pub(crate) fn change_as(&mut self, request: Request, change: &Change) -> Result<Value, Errno> {
        loop {
            match self.step(request, change)? {
                Progress::Done(value) => return Ok(value),
                Progress::Again => assert!(!self.effects.rows.is_empty()),
            }
        }
    }

    pub(crate) fn query(&mut self, query: Query) -> Result<Value, Errno> {
        let value = self.run(|tree| tree.query(A, &query))?;
        assert!(self.effects.rows.is_empty());
        Ok(value)
    }

    pub(crate) fn read(&mut self, ino: Ino, offset: u64, length: u32) -> Result<Vec<u8>, Errno> {
        let plan = self.run(|tree| tree.plan_read(ino, offset, length))?;
        let cold = Vec::from_iter(plan.cold.iter().map(|stored| stored.extent));
        let mut data = self.execute(plan);
        for extent in cold {
            let part = self.download(extent);
            data[(extent.start - offset) as usize..][..part.len()].copy_from_slice(&part);
        }
        Ok(data)
    }

    pub(crate) fn download(&self, extent: ColdExtent) -> Bytes {
        self.store[&extent.object].slice(extent.offset as usize..extent.in_object().end as usize)
    }

    /// Reads what the volume has.
    pub(crate) fn execute(&mut self, plan: ReadPlan) -> Vec<u8> {
        let mut data = vec![0; plan.length as usize];
        for part in plan.parts {
            let mut at = part.at as usize;
            self.visit(part.span.address, part.span.length as usize, |bytes| {
                data[at..][..bytes.len()].copy_from_slice(bytes);
                at += bytes.len();
            });
        }
        data
    }

    /// Deletes all orphans, and frees all that can be freed.
    pub(crate) fn clean(&mut self) {
        for ino in self.run(|tree| tree.orphans(Ino(0), usize::MAX)).unwrap() {
            self.run(|tree| tree.delete_orphan(ino)).unwrap();
            assert!(self.effects.rows.len() <= STEP_ROWS_MAX);
        }
        while self.run(|tree| tree.trim()).unwrap() {
            assert!(self.effects.rows.len() <= STEP_ROWS_MAX);
        }
        self.run(|tree| tree.retired(usize::MAX).and_then(|spans| tree.free(&spans))).unwrap();
    }

    pub(crate) fn report(&self) -> CheckReport {
        check(&self.rows, &0.into()).unwrap()
    }

    #[track_caller]
    pub(crate) fn assert_whole(&self) {
        assert_eq!(self.report().problems, [""; 0]);
    }

    fn visit(&mut self, mut address: u64, mut length: usize, mut visit: impl FnMut(&mut [u8])) {
        while length > 0 {
            let block = self.disk.entry(address / BLOCK_BYTES).or_insert_with(|| GARBAGE.to_vec());
            let rest = &mut block[(address % BLOCK_BYTES) as usize..];
            let count = rest.len().min(length);
            visit(&mut rest[..count]);
            address += count as u64;
            length -= count;
        }
    }
}
