//! Reads that one request answers: those of a chunk without a layer, and those that the cached
//! clone bitmap assigns wholly to the clone or to its parent.
//!
//! Called by `fast_reads`. Must never know how the request is sent.

use super::{Inquiry, LayerRead, bitmap_of, in_first};
use crate::layer::is_layered;
use crate::parent_cache::Fetching;
use crate::span::Span;
use crate::transport::Network;
use crate::volume::{ChunkView, Session};
use bytes::Bytes;

/// Where the data of a read is.
pub(crate) enum Source {
    /// In the parent cache.
    Memory(Bytes),
    Copyset(OneLayer),
}

/// The request for it.
pub(crate) struct OneLayer {
    pub(crate) span: Span,
    pub(crate) aim: ChunkView,
    layer: Kind,
}

enum Kind {
    Plain,
    Clone(Inquiry),
    Parent(Option<Fetching>),
}

impl<N: Network> Session<N> {
    /// `None` if the read may need more than one request.
    pub(crate) fn source_of(&self, span: Span) -> Option<Source> {
        let one = |span, aim, layer| Some(Source::Copyset(OneLayer { span, aim, layer }));
        let Span { chunk, op, range, .. } = span;
        if !is_layered(&self.layers, chunk.index) {
            return one(span, ChunkView::Session { layered: false }, Kind::Plain);
        }
        if !self.goes_by_cache(chunk.index) {
            return None;
        }

        let inquiry = self.inquire(chunk, ChunkView::CLONE);
        if inquiry.known.has_all(range) {
            return one(span, ChunkView::CLONE, Kind::Clone(inquiry));
        }
        if !self.shows_layer(&inquiry, range) {
            return None;
        }

        let cached = self.parent.as_ref().and_then(|parent| parent.read(chunk.index, range));
        if let Some(data) = cached.as_ref().and_then(|read| read.cached()) {
            self.count_layer_read();
            self.metrics.cache_hits.inc();
            return Some(Source::Memory(data));
        }

        let range = cached.as_ref().map_or(range, |read| read.blocks);
        let look = LayerRead { chunk: chunk.index, op, range, give_up_at: None };
        let (span, parent, below) = in_first(&self.layers, look)?;
        if span.range != range || is_layered(below, chunk.index) {
            return None;
        }
        let fetching = cached.map(|read| read.begin_fetch()).transpose().ok()?;
        one(span, ChunkView::snapshot(parent.era, false), Kind::Parent(fetching))
    }

    /// Returns the data in the payload of the answer, if all of it is there.
    pub(crate) fn data_in(
        &self,
        read: &OneLayer,
        mut body: Bytes,
        is_from_leader: bool,
    ) -> Option<Bytes> {
        let range = read.span.range;
        if let Kind::Clone(inquiry) = &read.layer {
            let bitmap = bitmap_of(&read.span, &mut body).ok()?;
            // As in `own`.
            if is_from_leader {
                self.learn(inquiry, &bitmap);
            }
            if bitmap.gaps(range).next().is_some() {
                return None;
            }
        }
        if body.len() != range.length() as usize {
            return None;
        }

        let Kind::Parent(fetching) = &read.layer else { return Some(body) };
        self.count_layer_read();
        let Some(fetching) = fetching else { return Some(body) };
        self.metrics.cache_misses.inc();
        Some(fetching.read.put(body))
    }

    fn count_layer_read(&self) {
        self.metrics.bitmap_hits.inc();
        self.metrics.layer_reads.inc();
    }
}
