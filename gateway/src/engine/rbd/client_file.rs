//! The Ceph clients that gateways of this host have used, in a file beside the link socket. The
//! successor of a killed gateway finds its clients there, and takes their locks at once instead of
//! waiting until Ceph believes that they are dead.
//!
//! The first line is the gateway's nonce, a random text that tells it from another host's gateway
//! with the same id. Each other line is `client` or `gone` and a client's address, or `taken` or
//! `released`, an image and an epoch: what that session did last with the image's lock. Only the
//! last line about a client or a session counts. The file is gone after a boot, like the nebds that
//! wait for this gateway. Another process of this gateway may write it too, so it is locked for
//! each change.

use rustix::fs::{FlockOperation, flock};
use spline_link::Identity;
use spline_types::Epoch;
use spline_types::lock::Mutex;
use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Size from which on lines that no longer count are removed, bytes.
const BYTES_MAX: u64 = 256 << 10;
/// Lines that are kept then, more than the clients and images of a host.
const KEPT: usize = 8192;

const UNSTORED: &str = "can not store who has which image of Ceph: if this gateway is killed, \
                        guests with such images may lose them";

/// Whose client it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ClientOrigin {
    /// This process uses it.
    Ours,
    /// An earlier process of this gateway used it, or this process has given it up.
    Before,
    /// Another host's, or another program's.
    Foreign,
}

pub(super) struct ClientFile {
    path: PathBuf,
    nonce: String,
    /// Clients that this process uses.
    ours: Mutex<HashSet<String>>,
}

impl ClientFile {
    /// Reads the file, or creates it.
    pub(super) fn at(path: PathBuf) -> Self {
        let nonce = nonce(&path).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "{UNSTORED}");
            random()
        });
        Self { path, nonce, ours: Mutex::default() }
    }

    pub(super) fn nonce(&self) -> &str {
        &self.nonce
    }

    /// Notes a client of this process, before it takes a lock.
    pub(super) fn add(&self, client: &str) {
        if self.ours.lock().insert(client.to_owned()) {
            self.append(&format!("client {client}"));
        }
    }

    /// This process does not use the client any more, but the client may still have locks.
    pub(super) fn give_up(&self, client: &str) {
        self.ours.lock().remove(client);
    }

    /// The client was closed in order, and has no locks.
    pub(super) fn close(&self, client: &str) {
        if self.ours.lock().remove(client) {
            self.append(&format!("gone {client}"));
        }
    }

    pub(super) fn origin_of(&self, client: &str) -> ClientOrigin {
        if self.ours.lock().contains(client) {
            return ClientOrigin::Ours;
        }
        let wanted = format!("client {client}");
        if self.text().lines().any(|line| line == wanted) {
            ClientOrigin::Before
        } else {
            ClientOrigin::Foreign
        }
    }

    /// Notes that a session has taken an image's lock, or is about to give it back. If the lock is
    /// gone without that, somebody took it.
    pub(super) fn note(&self, image: Identity, epoch: Epoch, has_lock: bool) {
        let [taken, released] = about(image, epoch);
        self.append(if has_lock { &taken } else { &released });
    }

    /// Whether a session has given its lock back.
    pub(super) fn is_released(&self, image: Identity, epoch: Epoch) -> bool {
        let [taken, released] = about(image, epoch);
        let text = self.text();
        text.lines().rev().find(|line| **line == taken || **line == released) == Some(&released)
    }

    fn text(&self) -> String {
        std::fs::read_to_string(&self.path).unwrap_or_default()
    }

    fn append(&self, line: &str) {
        if let Err(error) = change(&self.path, line) {
            tracing::warn!(path = %self.path.display(), %error, "{UNSTORED}");
        }
    }
}

fn about(image: Identity, epoch: Epoch) -> [String; 2] {
    [format!("taken {image} {epoch}"), format!("released {image} {epoch}")]
}

fn random() -> String {
    let mut bytes = [0; 8];
    // Without randomness the nonce is 0. It only matters for hosts with the same name.
    let _ = File::open("/dev/urandom").and_then(|mut source| source.read_exact(&mut bytes));
    format!("{:016x}", u64::from_ne_bytes(bytes))
}

/// Returns the nonce in the file. If there is none, writes a new one.
fn nonce(path: &Path) -> io::Result<String> {
    let file = File::options().create(true).truncate(false).read(true).write(true).open(path)?;
    flock(&file, FlockOperation::LockExclusive)?;
    let text = io::read_to_string(&file)?;
    match text.lines().next() {
        Some(nonce) => Ok(nonce.to_owned()),
        None => {
            let nonce = random();
            file.write_all_at(format!("{nonce}\n").as_bytes(), 0)?;
            Ok(nonce)
        }
    }
}

/// Appends a line. Removes lines that no longer count if the file is long.
fn change(path: &Path, line: &str) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    flock(&file, FlockOperation::LockExclusive)?;
    let length = file.metadata()?.len();
    if length < BYTES_MAX {
        return file.write_all_at(format!("{line}\n").as_bytes(), length);
    }
    let text = io::read_to_string(&file)?;
    let short = shortened(&text) + line + "\n";
    // If this process is killed in between, old lines follow, which does no harm.
    file.write_all_at(short.as_bytes(), 0)?;
    file.set_len(short.len() as u64)
}

/// The first line, and the last one about each client and each image, without clients that are
/// gone.
fn shortened(text: &str) -> String {
    let mut seen = HashSet::new();
    let mut lines = text.lines();
    let nonce = lines.next().unwrap_or_default();
    let counts =
        |line: &&str| line.split(' ').nth(1).is_some_and(|about| seen.insert(about.to_owned()));
    let mut kept: Vec<&str> =
        lines.rev().filter(counts).filter(|line| !line.starts_with("gone ")).collect();
    kept.truncate(KEPT);
    [nonce].into_iter().chain(kept.into_iter().rev()).map(|line| format!("{line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_process_knows_the_clients_of_the_last_one() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("gateway.sock.ceph");
        let (first, other) =
            (ClientFile::at(path.clone()), ClientFile::at(dir.path().join("other")));

        first.add("192.0.2.7:0/1");
        first.add("192.0.2.7:0/2");
        assert_eq!(first.origin_of("192.0.2.7:0/1"), ClientOrigin::Ours);
        first.give_up("192.0.2.7:0/1");
        assert_eq!(first.origin_of("192.0.2.7:0/1"), ClientOrigin::Before);

        let next = ClientFile::at(path.clone());
        assert_eq!(next.nonce(), first.nonce());
        assert_eq!(next.origin_of("192.0.2.7:0/2"), ClientOrigin::Before);
        assert_eq!(next.origin_of("192.0.2.7:0/"), ClientOrigin::Foreign);
        assert_eq!(other.origin_of("192.0.2.7:0/2"), ClientOrigin::Foreign);

        let image = Identity::new(1, 2).expect("not 0");
        let epoch = Epoch::new(7);
        first.note(image, epoch, false);
        assert!(next.is_released(image, epoch) && !next.is_released(image, Epoch::new(8)));
        next.note(image, epoch, true);
        assert!(!next.is_released(image, epoch), "taken again");
        assert_ne!(other.nonce(), first.nonce());

        (0..10_000).for_each(|client| {
            next.add(&format!("192.0.2.8:0/{client}"));
            next.close(&format!("192.0.2.8:0/{client}"));
            next.note(image, Epoch::new(client), true);
        });
        assert!(std::fs::metadata(&path).expect("is there").len() <= BYTES_MAX + 100);
        let later = ClientFile::at(path);
        assert_eq!(
            (later.nonce(), later.origin_of("192.0.2.7:0/2")),
            (first.nonce(), ClientOrigin::Before),
            "not gone"
        );
        assert!(!later.is_released(image, epoch));
    }
}
