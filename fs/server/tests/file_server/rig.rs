//! A running file system, and connections to it.

use crate::directory_tier::DirectoryTier;
use crate::memory_volume::MemoryVolume;
use bytes::Bytes;
use spline_files::codec::Codec;
use spline_files::*;
use spline_fileserver::{FileSystem, Metrics, Opening, Rights};
use spline_trust::{Acceptor, Role, Trust};
use spline_wire::{Frame, FrameReceiver, FrameSender, Greeting};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;

pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
pub(crate) const ORIGIN: Origin = Origin { volume: 1, generation: 0 };
/// A file system that is opened with this waits for no mount.
pub(crate) const CLONE: Origin = Origin { volume: 2, generation: 0 };

pub(crate) struct Server {
    pub(crate) volume: Arc<MemoryVolume>,
    pub(crate) file_system: FileSystem,
}

impl Server {
    pub(crate) async fn format(size: u64) -> Self {
        let volume = MemoryVolume::new(size);
        spline_fileserver::format(volume.clone(), ORIGIN).await.unwrap();
        Self::open(volume, ORIGIN)
    }

    pub(crate) fn open(volume: Arc<MemoryVolume>, origin: Origin) -> Self {
        Self::open_with(volume, origin, DirectoryTier::new(None))
    }

    pub(crate) fn open_with(
        volume: Arc<MemoryVolume>,
        origin: Origin,
        tier: Arc<DirectoryTier>,
    ) -> Self {
        let file_system = FileSystem::start(volume.clone(), Self::opening(origin, tier)).unwrap();
        Self { volume, file_system }
    }

    pub(crate) fn opening(origin: Origin, tier: Arc<DirectoryTier>) -> Opening {
        let metrics = Arc::new(Metrics::register(&mut Default::default()));
        Opening {
            name: "test".into(),
            cluster: String::new(),
            origin,
            tier,
            is_snapshot: false,
            snapshots: None,
            // Longer than any test.
            fence_every: Duration::from_hours(1),
            metrics,
        }
    }

    /// The server that would follow if this one died now.
    pub(crate) fn successor(&self) -> Self {
        Self::open(self.volume.copy(), ORIGIN)
    }

    pub(crate) async fn connect(&self, rights: Rights) -> Peer {
        let mut acceptor =
            Acceptor::new(TcpListener::bind("127.0.0.1:0").await.unwrap(), Trust::none());
        let (address, greeting) = (acceptor.local_addr().unwrap(), Greeting::default());
        let connect =
            spline_wire::connect(address, Role::Gateway, &greeting, Duration::from_secs(60));
        let admit = async { self.file_system.admit(acceptor.accept().await.0, rights.into()) };
        let (sender, receiver) = tokio::join!(connect, admit).0.unwrap();
        Peer { sender, receiver, number: 0, received: 0 }
    }

    /// Returns the connection and the server's verdict.
    pub(crate) async fn greet(&self, hello: Hello) -> (Peer, ToMount) {
        self.greet_as(Rights::Gateway, hello).await
    }

    pub(crate) async fn greet_as(&self, rights: Rights, hello: Hello) -> (Peer, ToMount) {
        let mut peer = Peer { number: hello.answered.0, ..self.connect(rights).await };
        peer.send(&ToServer::Hello(hello));
        let verdict = peer.next().await.unwrap();
        (peer, verdict)
    }

    pub(crate) async fn mount(&self, id: u64) -> Peer {
        let (peer, verdict) = self.greet(hello(id)).await;
        assert!(matches!(verdict, ToMount::Welcome { .. }), "{verdict:?}");
        peer.send(&ToServer::Replayed);
        peer
    }
}

pub(crate) struct Peer {
    sender: FrameSender,
    receiver: FrameReceiver,
    number: u64,
    received: u64,
}

impl Peer {
    pub(crate) fn send(&self, message: &ToServer) {
        // `next` tells of a closed connection.
        let _ = self.sender.try_send(Frame::of_file(message.to_parts()));
    }

    pub(crate) async fn next_of_any_kind(&mut self) -> Option<ToMount> {
        Some(ToMount::from_bytes(self.receiver.next().await.ok()??.into_payload()).unwrap())
    }

    /// Confirms invalidations meanwhile, and has no orphan open.
    pub(crate) async fn next(&mut self) -> Option<ToMount> {
        loop {
            match self.next_of_any_kind().await? {
                ToMount::Heartbeat | ToMount::Durable(_) => {}
                ToMount::Invalidate { id, .. } => self.send(&ToServer::Invalidated { id }),
                ToMount::Orphans { round, .. } => {
                    self.send(&ToServer::OpenOrphans { round, open: vec![] })
                }
                message => return Some(message),
            }
        }
    }

    pub(crate) fn begin(&mut self, change: Change) -> ChangeRequest {
        self.number += 1;
        let (number, received) = (ChangeNumber(self.number), ChangeNumber(self.received));
        let time = Time::default();
        let request = ChangeRequest { number, received, time, is_synchronous: false, change };
        self.send(&ToServer::Change(request.clone()));
        request
    }

    pub(crate) async fn answer(&mut self) -> Result<Value, Errno> {
        let message = self.next().await;
        let Some(ToMount::Answer(answer)) = message else { panic!("no answer: {message:?}") };
        self.received = self.received.max(answer.id);
        answer.result
    }

    pub(crate) async fn change(&mut self, change: Change) -> Result<Value, Errno> {
        self.begin(change);
        self.answer().await
    }

    pub(crate) async fn query(&mut self, query: Query) -> Result<Value, Errno> {
        self.send(&ToServer::Query { id: 0, query });
        self.answer().await
    }

    pub(crate) async fn create(&mut self, name: &str) -> Ino {
        self.make(create(name)).await
    }

    pub(crate) async fn make(&mut self, change: Change) -> Ino {
        let Value::Inode(ino) = self.change(change).await.unwrap() else { panic!("no inode") };
        ino
    }

    /// For an operator.
    pub(crate) async fn limit(&mut self, path: &str, bytes: u64) -> Result<QuotaInfo, Errno> {
        let change = QuotaChange { bytes_max: Some(bytes), files_max: None };
        self.send(&ToServer::SetQuota { path: path.parse().unwrap(), change });
        let Some(ToMount::QuotaSet(result)) = self.next().await else { panic!("no answer") };
        result
    }
}

pub(crate) fn returning(id: u64, answered: ChangeNumber) -> Hello {
    Hello { is_new: false, origin: Some(ORIGIN), answered, ..hello(id) }
}

pub(crate) fn hello(id: u64) -> Hello {
    Hello { mount: MountId(id), is_new: true, ..Hello::default() }
}

pub(crate) fn link(name: &str) -> Link {
    Link { directory: Ino::ROOT, name: Name::new(name.to_owned().into()).unwrap() }
}

pub(crate) fn create(name: &str) -> Change {
    create_in(Ino::ROOT, name, FileType::Regular)
}

pub(crate) fn create_in(directory: Ino, name: &str, file_type: FileType) -> Change {
    let (link, mode) = (Link { directory, ..link(name) }, Mode::new(file_type, 0o644));
    let (umask, user, device, target) = Default::default();
    Change::Create(Create { link, mode, umask, user, device, target, if_exists: IfExists::Fail })
}

pub(crate) fn append(ino: Ino, data: impl Into<Bytes>) -> Change {
    Change::Write(Write { ino, offset: None, clears_setuid: false, data: data.into() })
}

pub(crate) fn read(ino: Ino) -> Query {
    Query::Read { ino, offset: 0, length: 1 << 20 }
}
