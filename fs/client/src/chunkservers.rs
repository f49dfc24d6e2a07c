//! The chunkservers as the client sees them, and the reads and writes that it makes there.
//! `spline-mount` connects them to the cluster. Must never know slots.

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use spline_files::{ExtentList, FileExtent, Receipt, SpaceGrant, Span};
use spline_types::{Epoch, Era, Fault};

/// Parts of one read that run at the same time.
const PARALLEL: usize = 16;

/// The volume of a file system, under epochs that its server lends. Each call ends within seconds.
pub trait Chunkservers {
    /// Accepts no further answer from these.
    fn ban(&self, chunkservers: &[u32]);

    /// Later reads must see all that was written before this call, also under a newer leader.
    fn distrust_leaders(&self);

    /// Returns exactly the bytes of the span. `Fenced` if the epoch is over.
    fn read(&self, epoch: Epoch, span: Span) -> LocalBoxFuture<'_, Result<Bytes, Fault>>;

    /// Writes durably, and returns a receipt for each chunk. After an error the write may still
    /// take effect.
    fn write(
        &self,
        epoch: Epoch,
        era: Era,
        address: u64,
        data: Bytes,
    ) -> LocalBoxFuture<'_, Result<Vec<Receipt>, Fault>>;
}

/// A read of a file. The bytes that no extent covers are zeros.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct DirectRead {
    pub(crate) epoch: Epoch,
    length: usize,
    /// Their offsets are those in the result.
    extents: Vec<FileExtent>,
}

impl DirectRead {
    /// `None` unless the list covers all of the read that lies within the file.
    pub(crate) fn of(list: &ExtentList, offset: u64, length: u32) -> Option<Self> {
        let end = list.size.min(offset.saturating_add(length.into()));
        if offset < list.start || end > list.end || offset >= end {
            return None;
        }

        let end_of = |extent: &FileExtent| extent.offset.saturating_add(extent.span.length);
        let first = list.extents.partition_point(|extent| end_of(extent) <= offset);
        let extents = list.extents[first..].iter().map_while(|extent| {
            let (from, to) = (extent.offset.max(offset), end_of(extent).min(end));
            let address = extent.span.address.saturating_add(from - extent.offset);
            let length = to.checked_sub(from).filter(|length| *length > 0)?;
            Some(FileExtent { offset: from - offset, span: Span { address, length } })
        });
        let (epoch, length) = (Epoch::new(list.epoch), (end - offset) as usize);
        Some(Self { epoch, length, extents: extents.collect() })
    }

    pub(crate) async fn run(self, chunkservers: &dyn Chunkservers) -> Result<Bytes, Fault> {
        if let [whole] = self.extents[..]
            && whole.span.length as usize == self.length
        {
            return chunkservers.read(self.epoch, whole.span).await;
        }

        let reads = stream::iter(&self.extents).map(|it| chunkservers.read(self.epoch, it.span));
        let parts: Vec<Bytes> = reads.buffered(PARALLEL).try_collect().await?;
        let mut data = vec![0; self.length];
        for (extent, part) in self.extents.iter().zip(parts) {
            data[extent.offset as usize..][..part.len()].copy_from_slice(&part);
        }
        Ok(data.into())
    }
}

/// A write to a part of a grant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct DirectWrite {
    pub(crate) place: SpaceGrant,
    pub(crate) data: Bytes,
}

impl DirectWrite {
    pub(crate) async fn run(self, chunkservers: &dyn Chunkservers) -> Result<Vec<Receipt>, Fault> {
        let SpaceGrant { epoch, era, span } = self.place;
        chunkservers.write(Epoch::new(epoch), Era::new(era), span.address, self.data).await
    }
}
