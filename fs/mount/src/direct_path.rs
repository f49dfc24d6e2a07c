//! The client's [`Chunkservers`] on the cluster. Must not know what is read or written.

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use prometheus_client::registry::Registry;
use spline_client::{ClientConfig, ClusterClient, LentVolume};
use spline_fileclient::{Chunkservers, Target};
use spline_files::{Receipt, Span};
use spline_types::{ByteRange, Epoch, Era, Fault, Invalid, Replication, VolumeId};

struct Cluster(LentVolume);

/// Makes no call. `None` for a snapshot, whose server lends no epoch.
pub fn open(config: ClientConfig, target: &Target) -> Option<Box<dyn Chunkservers>> {
    let id = target.cluster.parse().ok().filter(|_| target.snapshot.is_none())?;
    let client = ClusterClient::new(config, &mut Registry::default());
    Some(Box::new(Cluster(LentVolume::new(client, &id, VolumeId::new(target.volume)))))
}

impl Chunkservers for Cluster {
    fn ban(&self, chunkservers: &[u32]) {
        self.0.ban(chunkservers);
    }

    fn distrust_leaders(&self) {
        self.0.distrust_leaders();
    }

    fn read(&self, epoch: Epoch, span: Span) -> LocalBoxFuture<'_, Result<Bytes, Fault>> {
        Box::pin(async move {
            let range = ByteRange::new(span.address, span.length);
            self.0.read(epoch, range.ok_or(Fault::Invalid(Invalid::PastEnd))?).await
        })
    }

    fn write(
        &self,
        epoch: Epoch,
        era: Era,
        address: u64,
        data: Bytes,
    ) -> LocalBoxFuture<'_, Result<Vec<Receipt>, Fault>> {
        let receipt = |Replication { answered, synced }| Receipt {
            term: answered.term,
            node: answered.node,
            index: answered.index,
            synced,
        };
        Box::pin(async move {
            Ok(self.0.write(epoch, era, address, data).await?.into_iter().map(receipt).collect())
        })
    }
}
