//! Connections to one Ceph cluster, which its images share. Each connection takes more than a dozen
//! threads, so there are few. But if somebody takes the lock of one image by force, Ceph blocklists
//! the whole connection. So images are spread over several.
//!
//! Everything here that is not async blocks.

use super::client_file::ClientFile;
use crate::config::Ceph;
use crate::engine::OpenError;
use prometheus_client::metrics::gauge::Gauge;
use spline_rbd::{Client, Errno, Image, ImageName, RbdError, Settings};
use spline_types::lock::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Options of Ceph that differ from its defaults. Those of the config come after them.
const OPTIONS: &[(&str, &str)] = &[
    // An answered write is then on all replicas.
    ("rbd_cache", "false"),
    // Nobody changes the data of a write while it is under way, so the library need not copy it.
    ("rbd_disable_zero_copy_writes", "false"),
    // Seconds to wait for a monitor. nebd tries again, and learns the reason.
    ("client_mount_timeout", "5"),
    // Two processes of this gateway would want the same files.
    ("admin_socket", ""),
    ("log_file", ""),
];

/// The connections to a cluster.
pub(super) struct Connections {
    settings: Settings,
    cells: Vec<Arc<ConnectionCell>>,
    client_file: Arc<ClientFile>,
    /// Number of open images.
    open: watch::Sender<usize>,
    /// Number of connections.
    connections: Gauge,
}

#[derive(Default)]
struct ConnectionCell {
    /// Images that use it, or are about to.
    users: AtomicUsize,
    connection: Mutex<Weak<Connection>>,
}

/// A connection, which ends with its last image.
pub(super) struct Connection {
    client: Arc<Client>,
    /// As Ceph's lists of locks and watchers show it. Known once an image is open.
    address: OnceLock<String>,
    client_file: Arc<ClientFile>,
    count: Gauge,
}

/// An open image and its connection. They end in this order.
pub(super) struct OpenImage {
    pub(super) image: Image,
    pub(super) connection: Arc<Connection>,
    /// Requests that librbd executes, also those whose callers have gone.
    pub(super) running: TaskTracker,
    /// Cancelled when Ceph is known to refuse the connection. librbd may never end the requests
    /// that run then.
    pub(super) blocklisted: CancellationToken,
    share: Share,
    counted: OpenCount,
}

impl OpenImage {
    fn new(
        image: Image,
        connection: Arc<Connection>,
        share: Share,
        open: &watch::Sender<usize>,
    ) -> Self {
        let running = TaskTracker::new();
        let blocklisted = CancellationToken::new();
        Self { image, connection, running, blocklisted, share, counted: OpenCount::new(open) }
    }

    /// Admits no more requests, and waits until the running ones have ended or Ceph refuses them.
    pub(super) async fn drain(&self) {
        self.running.close();
        self.blocklisted.run_until_cancelled(self.running.wait()).await;
    }

    /// Opens the image once more through the same connection, for reading. `NOENT` if its name has
    /// gone to another image.
    pub(super) fn again(&self, at: &ImageName) -> Result<Self, RbdError> {
        let image = Image::open(Arc::clone(&self.connection.client), at, true)?;
        if image.id()? != self.image.id()? {
            return Err(RbdError::Call { call: "rbd_open_read_only", errno: Errno::NOENT });
        }
        Ok(Self::new(
            image,
            Arc::clone(&self.connection),
            Share::new(&self.share.0),
            &self.counted.0,
        ))
    }
}

/// Counts open images, also those that are being closed.
struct OpenCount(watch::Sender<usize>);

impl OpenCount {
    fn new(open: &watch::Sender<usize>) -> Self {
        open.send_modify(|open| *open += 1);
        Self(open.clone())
    }
}

impl Drop for OpenCount {
    fn drop(&mut self) {
        self.0.send_modify(|open| *open -= 1);
    }
}

/// A share in a cell's connection.
struct Share(Arc<ConnectionCell>);

impl Share {
    fn new(cell: &Arc<ConnectionCell>) -> Self {
        cell.users.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(cell))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.0.users.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Connection {
    /// The client's address; empty if it has only opened images for reading.
    pub(super) fn address(&self) -> &str {
        self.address.get().map_or("", String::as_str)
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.count.dec();
        if let Some(address) = self.address.get() {
            self.client_file.close(address);
        }
    }
}

impl Connections {
    pub(super) fn new(
        config: &Ceph,
        client_file: Arc<ClientFile>,
        open: watch::Sender<usize>,
        connections: Gauge,
    ) -> Self {
        let own = OPTIONS.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let mut options: Vec<_> = own.collect();
        // More threads than processors can run only cost switches. Ceph's defaults are the upper
        // limits.
        let share = std::thread::available_parallelism().map_or(1, usize::from) / 4;
        for (name, most) in [("ms_async_op_threads", 3), ("librados_thread_count", 2)] {
            options.push((name.to_owned(), share.clamp(1, most).to_string()));
        }
        if !config.keyring.as_os_str().is_empty() {
            options.push(("keyring".to_owned(), config.keyring.to_string_lossy().into_owned()));
        }
        options.extend(config.options.clone());
        let config_file =
            Some(config.config_file.clone()).filter(|path| !path.as_os_str().is_empty());
        let settings = Settings { config_file, user: config.user.clone(), options };
        Self {
            settings,
            cells: (0..config.connections).map(|_| Arc::default()).collect(),
            client_file,
            open,
            connections,
        }
    }

    /// Opens an image through the connection that has the fewest. With `read_only`, no right to
    /// write is needed, but a new size is not noticed.
    pub(super) fn open(&self, at: &ImageName, read_only: bool) -> Result<OpenImage, RbdError> {
        match self.try_open(at, read_only) {
            // Blocklisted since the last image was opened.
            Err(RbdError::Call { errno: Errno::SHUTDOWN, .. }) => self.try_open(at, read_only),
            opened => opened,
        }
    }

    /// Creates an image, unless it exists.
    pub(super) fn create(&self, at: &ImageName, bytes: u64) -> Result<(), RbdError> {
        match Image::create(&self.connect(&self.choose().0)?.client, at, bytes) {
            Err(RbdError::Call { errno: Errno::EXIST, .. }) => Ok(()),
            created => created,
        }
    }

    fn try_open(&self, at: &ImageName, read_only: bool) -> Result<OpenImage, RbdError> {
        let share = self.choose();
        let connection = self.connect(&share.0)?;
        let opened = Image::open(Arc::clone(&connection.client), at, read_only).and_then(|image| {
            if !read_only && connection.address.get().is_none() {
                self.learn_address(&connection, &image)?;
            }
            Ok(image)
        });
        match opened {
            Ok(image) => Ok(OpenImage::new(image, connection, share, &self.open)),
            Err(error) => {
                if error.errno() == Some(Errno::SHUTDOWN) {
                    self.retire(&connection);
                }
                Err(error)
            }
        }
    }

    fn choose(&self) -> Share {
        // Two callers may choose the same one, which does no harm.
        let cell = self.cells.iter().min_by_key(|cell| cell.users.fetch_add(0, Ordering::Relaxed));
        Share::new(cell.expect("the config has been checked: there is one"))
    }

    fn connect(&self, cell: &ConnectionCell) -> Result<Arc<Connection>, RbdError> {
        let mut now = cell.connection.lock();
        if let Some(connection) = now.upgrade() {
            return Ok(connection);
        }
        let client = Arc::new(Client::connect(&self.settings)?);
        tracing::info!(cluster = client.fsid(), client = client.id(), "connected to Ceph");
        let connection = Arc::new(Connection {
            client,
            address: OnceLock::new(),
            client_file: Arc::clone(&self.client_file),
            count: self.connections.clone(),
        });
        self.connections.inc();
        *now = Arc::downgrade(&connection);
        Ok(connection)
    }

    /// Stores the client's address, before it takes a lock. It is the one under which the client
    /// watches an image.
    fn learn_address(&self, connection: &Connection, image: &Image) -> Result<(), RbdError> {
        let client = connection.client.id();
        let ours = image.watchers()?.into_iter().find(|watcher| watcher.client == client);
        let address = ours.map(|watcher| watcher.address);
        let address =
            address.ok_or(RbdError::Call { call: "rbd_watchers_list", errno: Errno::NOTCONN })?;
        self.client_file.add(&address);
        // Another image may have been faster.
        let _ = connection.address.set(address);
        Ok(())
    }

    /// Blocks while a cell connects. No image is opened any more through a connection that Ceph has
    /// blocklisted.
    pub(super) fn retire(&self, connection: &Arc<Connection>) {
        for cell in &self.cells {
            let mut now = cell.connection.lock();
            if now.as_ptr() == Arc::as_ptr(connection) {
                *now = Weak::new();
            }
        }
        self.client_file.give_up(connection.address());
    }
}

/// Tells nebd why an image can not be opened.
pub(super) fn refused(volume: &str, error: &RbdError) -> OpenError {
    let text = |advice: &str| format!("{advice}: volume={volume} error={error}");
    let RbdError::Call { call, errno } = error else {
        return OpenError::NotFound(text("Ceph can not be used"));
    };
    match (*call, *errno) {
        ("rados_conf_read_file", _) => OpenError::NotFound(text(
            "Ceph's configuration can not be read, set config_file in [[ceph]] of the gateway's \
             config",
        )),
        ("rados_connect", Errno::NOENT) => OpenError::NotFound(text(
            "Ceph has no monitors in its configuration, or the user's key is missing, see user \
             and keyring in [[ceph]]",
        )),
        ("rados_ioctx_create", Errno::NOENT) => OpenError::NotFound(text("Ceph has no such pool")),
        (_, Errno::NOENT) => OpenError::NotFound(text("Ceph has no such image or snapshot")),
        (_, Errno::ACCESS | Errno::PERM) => OpenError::NotFound(text(
            "Ceph's user has not the rights that it needs, which are mon 'profile rbd' and osd \
             'profile rbd pool=POOL'",
        )),
        (_, Errno::ROFS) => OpenError::Held(text("another Ceph client has the image")),
        (_, Errno::TIMEDOUT | Errno::SHUTDOWN | Errno::NOTCONN | Errno::AGAIN) => {
            OpenError::Unavailable(text("Ceph does not answer"))
        }
        _ => OpenError::Internal(text("image can not be used")),
    }
}
