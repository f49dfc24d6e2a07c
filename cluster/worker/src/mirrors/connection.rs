//! A connection to another site, which carries the messages of `site_messages.proto`.
//!
//! No message has a time limit, because a line may be slow. Instead each end sends something every
//! few seconds, and gives up when no byte arrives.

use super::Services;
use super::site::Site;
use crate::spawn;
use anyhow::{Context, Error, Result, anyhow, bail, ensure};
use prost::Message;
use spline_rpc::mds as pb;
use spline_rpc::mds::site_message::Kind;
use spline_trust::{SiteIo, SitePeer, SiteStream};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

const VERSION: u32 = 1;
/// Longest message: a batch of blocks with its ranges, or a policy.
const MESSAGE_BYTES_MAX: usize = 5 << 18;
/// An end that has nothing to say sends an empty message after so long.
const PING_AFTER: Duration = Duration::from_secs(3);
/// Longest time without a byte from the other end.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// Longer messages pay the rate limit, in pieces of this size. So mirrors take turns.
const PIECE_BYTES: usize = 16 << 10;
/// The pieces without a rate limit: as much as TLS takes at once.
const UNLIMITED_PIECE_BYTES: usize = 64 << 10;
/// Shorter messages are heartbeats, and do not wait.
const FREE_BYTES: usize = 1 << 10;
/// Longest wait for the other end to read a refusal.
const REFUSAL_LIMIT: Duration = Duration::from_secs(5);

type Io = Box<dyn SiteIo>;

/// Dropping it closes the connection.
pub(super) struct Connection {
    site: Arc<Site>,
    peer: SitePeer,
    outbox: mpsc::Sender<Vec<u8>>,
    inbox: mpsc::Receiver<Kind>,
    end: ConnectionEnd,
    progress: Arc<Notify>,
    /// The revision of this cluster's policy that the other end has got.
    told_revision: Option<u64>,
    /// The summaries of a mirror's volumes that the other end has got, and that it has sent. They
    /// travel only when they change, so that a side stays as short as a heartbeat.
    told_summaries: Vec<pb::VolumeSummary>,
    heard_summaries: Vec<pb::VolumeSummary>,
    _task: AbortOnDropHandle<()>,
}

/// Says why a connection has ended.
#[derive(Clone)]
pub(super) struct ConnectionEnd(watch::Receiver<Option<String>>);

impl ConnectionEnd {
    pub(super) async fn wait(&mut self) -> Error {
        let why = self.0.wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
        anyhow!(why.unwrap_or_else(|| "the connection has ended".to_owned()))
    }
}

fn encode(kind: Option<Kind>) -> Vec<u8> {
    let message = pb::SiteMessage { kind };
    let mut frame = Vec::with_capacity(size_of::<u32>() + message.encoded_len());
    frame.extend((message.encoded_len() as u32).to_be_bytes());
    message.encode(&mut frame).expect("a vector has room");
    frame
}

/// `None` unless the message has a side with volumes.
fn summaries_of(kind: &mut Kind) -> Option<&mut Vec<pb::VolumeSummary>> {
    match kind {
        Kind::Side(side) | Kind::Mark(pb::MirrorMark { side: Some(side), .. }) => {
            (side.volumes > 0).then_some(&mut side.summaries)
        }
        _ => None,
    }
}

/// The error for a message that does not fit.
pub(super) fn out_of_turn() -> Error {
    anyhow!("the other site has sent a message out of turn")
}

impl Connection {
    /// At most `unread` messages are taken before [`Connection::receive`] asks for them.
    pub(super) fn new(
        services: &Arc<Services>,
        site: &Arc<Site>,
        SiteStream { io, peer }: SiteStream,
        unread: usize,
    ) -> Self {
        let ((outbox, mut to_send), (received, inbox)) = (mpsc::channel(1), mpsc::channel(unread));
        let (ended, end) = watch::channel(None);
        let (services, own) = (Arc::clone(services), Arc::clone(site));
        let progress = Arc::new(Notify::new());
        let sent = Arc::clone(&progress);

        let _task = spawn(async move {
            let (reader, writer) = tokio::io::split(io);
            let Err(error) = tokio::select! {
                failed = read(&services, &own, reader, &received) => failed,
                failed = write(&services, &own, writer, &mut to_send, &sent) => failed,
            };
            ended.send_replace(Some(format!("{error:#}")));
        });
        let (site, end) = (Arc::clone(site), ConnectionEnd(end));
        Self {
            site,
            peer,
            outbox,
            inbox,
            end,
            progress,
            told_revision: None,
            told_summaries: Vec::new(),
            heard_summaries: Vec::new(),
            _task,
        }
    }

    pub(super) fn end(&self) -> ConnectionEnd {
        self.end.clone()
    }

    /// Is notified whenever the line has taken a piece of a message that is no heartbeat.
    pub(super) fn progress(&self) -> Arc<Notify> {
        Arc::clone(&self.progress)
    }

    /// Returns when the message is queued.
    pub(super) async fn send(&mut self, mut kind: Kind) -> Result<()> {
        self.site.accepts(&self.peer)?;
        match summaries_of(&mut kind) {
            Some(summaries) if *summaries == self.told_summaries => summaries.clear(),
            Some(summaries) => self.told_summaries.clone_from(summaries),
            None => {}
        }

        match self.outbox.send(encode(Some(kind))).await {
            Ok(()) => Ok(()),
            Err(_) => Err(self.end.wait().await),
        }
    }

    pub(super) async fn receive(&mut self) -> Result<Kind> {
        let Some(mut kind) = self.inbox.recv().await else { return Err(self.end.wait().await) };
        match summaries_of(&mut kind) {
            Some(summaries) if summaries.is_empty() => summaries.clone_from(&self.heard_summaries),
            Some(summaries) => self.heard_summaries.clone_from(summaries),
            None => {}
        }
        self.site.accepts(&self.peer).map(|()| kind)
    }

    pub(super) async fn ask(&mut self, kind: Kind) -> Result<Kind> {
        self.send(kind).await?;
        self.receive().await
    }

    /// Sends a hello. One for no mirror has this cluster's policy, if that has changed.
    pub(super) async fn send_hello(&mut self, mirror: u64) -> Result<()> {
        let policy = spline_trust::current().policy().filter(|_| mirror == 0);
        let news = policy.filter(|it| self.told_revision.replace(it.revision) != Some(it.revision));
        let policy = news.map(|policy| policy.for_sites().encode()).unwrap_or_default();
        self.send(Kind::Hello(pb::SiteHello { version: VERSION, mirror, policy })).await
    }

    /// Waits for a hello, and returns the mirror that it is for.
    pub(super) async fn receive_hello(&mut self) -> Result<u64> {
        let Kind::Hello(hello) = self.receive().await? else { return Err(out_of_turn()) };
        ensure!(
            hello.version == VERSION,
            "the sites speak different versions, upgrade the older one: version={} known={VERSION}",
            hello.version
        );
        self.site.learn(&hello).map(|()| hello.mirror)
    }

    /// Tells why this end gives up. A connection that is closed with unread data would lose that.
    pub(super) async fn refuse(mut self, error: &Error) {
        let tell = async {
            _ = self.outbox.send(encode(Some(Kind::Refusal(format!("{error:#}"))))).await;
            while self.inbox.recv().await.is_some() {}
        };
        _ = timeout(REFUSAL_LIMIT, tell).await;
    }
}

async fn read(
    services: &Services,
    site: &Site,
    mut reader: ReadHalf<Io>,
    inbox: &mpsc::Sender<Kind>,
) -> Result<Infallible> {
    loop {
        let mut length = [0; size_of::<u32>()];
        fill(&mut reader, &mut length).await?;
        let bytes = u32::from_be_bytes(length) as usize;
        ensure!(
            bytes <= MESSAGE_BYTES_MAX,
            "the other site sends too long a message: bytes={bytes}"
        );

        let mut frame = vec![0; bytes];
        fill(&mut reader, &mut frame).await?;
        services.shared.metrics.site_received_bytes.inc_by((length.len() + bytes) as u64);
        match pb::SiteMessage::decode(&*frame)?.kind {
            None => {}
            Some(Kind::Refusal(why)) => bail!("site {} refuses: {why}", site.name),
            Some(kind) => inbox.send(kind).await.context("the connection is closed")?,
        }
    }
}

async fn fill(reader: &mut ReadHalf<Io>, mut rest: &mut [u8]) -> Result<()> {
    while !rest.is_empty() {
        let read = timeout(SILENCE_MAX, reader.read(rest)).await;
        let read = read.map_err(|_| anyhow!("the line has been silent for {SILENCE_MAX:?}"))?;
        let count = read.context("the connection has broken")?;
        ensure!(count > 0, "the other site has closed the connection");
        rest = &mut rest[count..];
    }
    Ok(())
}

async fn write(
    services: &Services,
    site: &Site,
    mut writer: WriteHalf<Io>,
    outbox: &mut mpsc::Receiver<Vec<u8>>,
    progress: &Notify,
) -> Result<Infallible> {
    loop {
        let frame = match timeout(PING_AFTER, outbox.recv()).await {
            Ok(frame) => frame.context("the connection is closed")?,
            Err(_) => encode(None),
        };

        let is_long = frame.len() > FREE_BYTES;
        let piece_bytes =
            if site.rate_limiter.has_limit() { PIECE_BYTES } else { UNLIMITED_PIECE_BYTES };
        for piece in frame.chunks(piece_bytes) {
            if is_long {
                site.rate_limiter.take(piece.len() as u64).await;
            }
            writer.write_all(piece).await.context("the connection has broken")?;
            writer.flush().await.context("the connection has broken")?;
            services.shared.metrics.site_sent_bytes.inc_by(piece.len() as u64);
            if is_long {
                progress.notify_one();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_has_these_bytes() {
        let hello = pb::SiteHello { version: VERSION, mirror: 7, policy: b"p".into() };
        let blocks = pb::MirrorBlocks {
            volume: 1,
            written: vec![4096, 1],
            discarded: vec![0, 2],
            data: vec![9],
            compressed: true,
        };
        assert_eq!(encode(None), [0; 4]);
        assert_eq!(
            encode(Some(Kind::Hello(hello))),
            b"\0\0\0\x10\x0a\x0e\x08\x01\x11\x07\0\0\0\0\0\0\0\x1a\x01p"
        );
        assert_eq!(
            encode(Some(Kind::Blocks(blocks))),
            b"\0\0\0\x12\x5a\x10\x08\x01\x12\x03\x80\x20\x01\x1a\x02\0\x02\x22\x01\x09\x28\x01"
        );
    }
}
