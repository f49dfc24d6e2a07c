//! The volume below a file system. Must never know what its bytes mean.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use spline_types::{ByteRange, Fault};

/// A session of a volume, or a snapshot. A request waits while the cluster can not serve it.
pub trait Volume: Send + Sync + 'static {
    /// Its bytes. It may grow.
    fn size(&self) -> u64;

    /// Reads 32 MiB at most.
    fn read(&self, range: ByteRange) -> BoxFuture<'_, Result<Bytes, Fault>>;

    /// Writes 32 MiB at most, durably.
    fn write(&self, offset: u64, data: Bytes) -> BoxFuture<'_, Result<(), Fault>>;

    /// Gives the space of a range back to the pool.
    fn discard(&self, range: ByteRange) -> BoxFuture<'_, Result<(), Fault>>;

    /// Checks that no newer session served the volume when this was called.
    fn prove(&self) -> BoxFuture<'_, Result<(), Fault>>;
}
