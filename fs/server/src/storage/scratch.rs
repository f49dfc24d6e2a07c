//! A snapshot that seems to take writes, so that it is served like any file system. They stay in
//! memory. Only the server's own rows change, so the journal and a few pages are their limit.

use super::dirty_data::{DirtyData, copy_over};
use crate::volume::Volume;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use spline_files::Span;
use spline_tree::Piece;
use spline_types::lock::Mutex;
use spline_types::space::SpacePriority;
use spline_types::{ByteRange, Fault};
use std::future::ready;
use std::sync::Arc;

pub(crate) struct ScratchVolume {
    snapshot: Arc<dyn Volume>,
    written: Mutex<DirtyData>,
}

impl ScratchVolume {
    pub(crate) fn new(snapshot: Arc<dyn Volume>) -> Self {
        Self { snapshot, written: Mutex::default() }
    }
}

impl Volume for ScratchVolume {
    fn size(&self) -> u64 {
        self.snapshot.size()
    }

    fn read(&self, range: ByteRange) -> BoxFuture<'_, Result<Bytes, Fault>> {
        let span = Span { address: range.offset(), length: range.length() };
        let written = Vec::from_iter(self.written.lock().within(span));
        Box::pin(async move {
            let stored = self.snapshot.read(range).await?;
            if written.is_empty() {
                return Ok(stored);
            }
            let mut data = Vec::from(stored);
            copy_over(&mut data, span.address, &written);
            Ok(data.into())
        })
    }

    fn write(
        &self,
        _: SpacePriority,
        address: u64,
        data: Bytes,
    ) -> BoxFuture<'_, Result<(), Fault>> {
        self.written.lock().insert(Piece { address, data });
        Box::pin(ready(Ok(())))
    }

    fn discard(&self, _: ByteRange) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(ready(Ok(())))
    }

    fn prove(&self) -> BoxFuture<'_, Result<(), Fault>> {
        self.snapshot.prove()
    }
}
