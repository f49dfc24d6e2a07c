//! Asks the cluster whether a volume has any data, by a read-only link to the node's gateway.
//!
//! The copysets' leaders answer. The metadata can not: a volume gets its first segment when it is
//! opened, and the bytes that it stores are reported late.

use anyhow::{Context, bail};
use spline_link::{HEADER_BYTES, Header, Hello, InstanceId, Message, Mode, VersionRange};
use spline_link::{Welcome, extents};
use spline_types::{BlockOp, BlockRequest, ByteRange, Completion, Extent, RequestId, VolumeName};
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufStream};
use tokio::net::UnixStream;
use tonic::Status;

/// Longest time for a volume. The kubelet waits two minutes.
const LIMIT: Duration = Duration::from_secs(90);

/// Whether the whole volume is one hole. What is not known is an error.
pub(super) async fn is_unwritten(gateway: &Path, volume: &VolumeName) -> Result<bool, Status> {
    let ask = async {
        let (mut link, size) = Link::open(gateway, volume).await?;
        let found = link.is_hole(size).await;
        link.close().await?;
        found
    };

    let answer = tokio::time::timeout(LIMIT, ask).await.map_err(anyhow::Error::from).flatten();
    answer.map_err(|error| {
        Status::unavailable(format!(
            "can not find out whether the volume has data, check this node's data pod: {error:#} \
             name={volume}"
        ))
    })
}

struct Link(BufStream<UnixStream>);

impl Link {
    /// Also returns the volume's size.
    async fn open(gateway: &Path, volume: &VolumeName) -> anyhow::Result<(Self, u64)> {
        let hello = Hello {
            versions: VersionRange::OURS,
            features: 0,
            mode: Mode::Open,
            read_only: true,
            force: false,
            instance: InstanceId(RandomState::new().hash_one(())),
            identity: None,
            volume: volume.clone(),
        };
        let mut link = Self(BufStream::new(UnixStream::connect(gateway).await?));
        link.send(&hello.encode()).await?;

        let mut bytes = Vec::new();
        loop {
            bytes.push(link.0.read_u8().await?);
            match Welcome::decode(&bytes)? {
                Some((Welcome::Accepted(accepted), _)) => {
                    return Ok((link, accepted.geometry.size));
                }
                Some((Welcome::Refused(refused), _)) => bail!(refused.text),
                None => {}
            }
        }
    }

    async fn is_hole(&mut self, size: u64) -> anyhow::Result<bool> {
        let mut offset = 0;
        while offset < size {
            for extent in self.status(offset, size - offset).await? {
                if !(extent.hole && extent.zero) {
                    return Ok(false);
                }
                offset += extent.length;
            }
        }
        Ok(true)
    }

    /// The extents at the beginning of a range.
    async fn status(&mut self, offset: u64, length: u64) -> anyhow::Result<Vec<Extent>> {
        let range = ByteRange::new(offset, length).context("not a range")?;
        let id = RequestId::new(offset + 1);
        let request = BlockRequest { id, op: BlockOp::Status, range, fua: false };
        self.send(&Header::request(request).encode()).await?;

        loop {
            let mut header = [0; HEADER_BYTES];
            self.0.read_exact(&mut header).await?;
            let header = Header::decode(&header)?;
            let mut payload = vec![0; header.payload as usize];
            self.0.read_exact(&mut payload).await?;

            match header.message {
                Message::Reply { completion: Completion::Done(()), .. } => {
                    return Ok(extents::decode(&payload, length)?);
                }
                Message::Resized { .. } => {}
                other => bail!("the gateway answers {other:?}"),
            }
        }
    }

    /// Otherwise the gateway would keep the session, for a link that is resumed.
    async fn close(mut self) -> std::io::Result<()> {
        self.send(&Header::bare(Message::Detach).encode()).await?;
        tokio::io::copy(&mut self.0, &mut tokio::io::sink()).await.map(drop)
    }

    async fn send(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.0.write_all(bytes).await?;
        self.0.flush().await
    }
}
