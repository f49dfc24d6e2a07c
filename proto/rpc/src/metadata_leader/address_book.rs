//! The addresses of the metadata servers, in the order in which they are asked: configured ones,
//! and those that answers have listed.
//!
//! The file has two lines: the configured addresses, and the listed ones. It is only a hint. It is
//! ignored after a change of the configuration, which may then mean another cluster.

use spline_atomic_file::{Options, replace_durably};
use spline_types::lock::Mutex;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Most listed addresses: twice as many as a group may have.
const LISTED_MAX: usize = 16;

/// The valid addresses of a list.
pub(super) fn addresses(list: &str) -> Vec<String> {
    list.split(',')
        .filter(|text| text.parse::<SocketAddr>().is_ok())
        .take(LISTED_MAX)
        .map(str::to_owned)
        .collect()
}

/// What has yet to reach the file.
#[derive(Debug, Default)]
struct Unsaved {
    /// Only the newest text, so that nothing piles up while the disk stalls.
    text: Option<String>,
    /// A thread runs that will write it.
    has_writer: bool,
}

/// Writes until nothing is left. Holds no lock while it waits for the disk.
fn write_unsaved(file: &Path, unsaved: &Mutex<Unsaved>) {
    let next = || {
        let mut unsaved = unsaved.lock();
        unsaved.has_writer = unsaved.text.is_some();
        unsaved.text.take()
    };
    while let Some(text) = next() {
        if let Err(error) = replace_durably(file, text.as_bytes(), Options::default()) {
            warn_unsaved(file, &error);
        }
    }
}

fn warn_unsaved(file: &Path, error: &std::io::Error) {
    tracing::warn!(
        %error,
        path = ?file,
        "can not keep the addresses of the metadata servers, list all of them in mds"
    );
}

#[derive(Debug)]
pub(super) struct AddressBook {
    configured: Vec<String>,
    listed: BTreeSet<String>,
    order: Vec<String>,
    file: Option<PathBuf>,
    unsaved: Arc<Mutex<Unsaved>>,
}

impl AddressBook {
    pub(super) fn new(configured: Vec<String>) -> Self {
        let (order, unsaved) = (configured.clone(), Arc::default());
        Self { order, configured, listed: BTreeSet::new(), file: None, unsaved }
    }

    pub(super) fn remember_in(&mut self, file: PathBuf) {
        let text = spline_atomic_file::links::read_to_string(&file).unwrap_or_default();
        if let Some((configured, listed)) = text.split_once('\n')
            && configured == self.configured.join(",")
        {
            self.learn(listed.trim(), true);
        }
        self.file = Some(file);
    }

    pub(super) fn in_order(&self) -> &[String] {
        &self.order
    }

    pub(super) const fn listed(&self) -> &BTreeSet<String> {
        &self.listed
    }

    /// Whether there may be several servers. A socket is only another way to one of them.
    pub(super) fn has_several(&self) -> bool {
        self.order.iter().filter(|address| !address.starts_with('/')).count() > 1
    }

    /// Takes the list of an answer. Only the leader's is complete, because a follower may lag.
    pub(super) fn learn(&mut self, list: &str, is_complete: bool) {
        let told = addresses(list);
        let kept = self.listed.iter().filter(|_| !is_complete);
        let listed: BTreeSet<String> = told.iter().chain(kept).take(LISTED_MAX).cloned().collect();
        if listed == self.listed {
            return;
        }
        self.order.retain(|address| self.configured.contains(address) || listed.contains(address));
        for address in told {
            if listed.contains(&address) && !self.order.contains(&address) {
                self.order.push(address);
            }
        }
        self.listed = listed;
        self.save();
    }

    /// Leaves the disk to a thread: all calls wait for the book, also those that renew leases.
    fn save(&self) {
        let Some(file) = &self.file else { return };
        let listed: Vec<&str> = self.listed.iter().map(String::as_str).collect();
        let mut unsaved = self.unsaved.lock();
        unsaved.text = Some(format!("{}\n{}\n", self.configured.join(","), listed.join(",")));
        if unsaved.has_writer {
            return;
        }

        let (path, shared) = (file.clone(), Arc::clone(&self.unsaved));
        let thread = std::thread::Builder::new().name("addresses".into());
        match thread.spawn(move || write_unsaved(&path, &shared)) {
            Ok(_) => unsaved.has_writer = true,
            Err(error) => warn_unsaved(file, &error),
        }
    }

    /// Asks this server first from now on.
    pub(super) fn prefer(&mut self, address: &str) {
        self.order.sort_by_key(|other| other != address);
    }

    /// Asks this server last from now on.
    pub(super) fn postpone(&mut self, address: &str) {
        self.order.sort_by_key(|other| other == address);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn followers_add_addresses_and_only_the_leader_takes_them_away() {
        let mut book = AddressBook::new(vec!["mds:1".into()]);
        book.learn("127.0.0.3:1,/etc/passwd", false);
        book.learn("127.0.0.2:1", false);
        assert_eq!(book.in_order(), ["mds:1", "127.0.0.3:1", "127.0.0.2:1"]);
        book.prefer("127.0.0.2:1");
        book.postpone("mds:1");
        assert_eq!(book.in_order(), ["127.0.0.2:1", "127.0.0.3:1", "mds:1"]);
        book.learn("127.0.0.2:1", true);
        assert_eq!(book.in_order(), ["127.0.0.2:1", "mds:1"]);
    }

    #[test]
    fn addresses_outlast_the_process_but_not_its_configuration() {
        let dir = tempfile::tempdir().expect("directory");
        let file = dir.path().join("servers");
        let start = |configured: &str| {
            let mut book = AddressBook::new(vec![configured.into()]);
            book.remember_in(file.clone());
            book
        };
        let mut book = start("mds:1");
        book.learn("127.0.0.3:1,127.0.0.2:1", true);
        while book.unsaved.lock().has_writer {
            std::thread::yield_now();
        }

        assert_eq!(
            std::fs::read_to_string(&file).expect("written"),
            "mds:1\n127.0.0.2:1,127.0.0.3:1\n"
        );
        assert_eq!(start("mds:1").in_order(), ["mds:1", "127.0.0.2:1", "127.0.0.3:1"]);
        assert_eq!(start("other:1").in_order(), ["other:1"]);
    }

    #[test]
    fn a_stalled_writer_holds_up_no_call_and_then_writes_the_newest_list() {
        let dir = tempfile::tempdir().expect("directory");
        let file = dir.path().join("servers");
        let mut book = AddressBook::new(vec!["mds:1".into()]);
        book.remember_in(file.clone());

        book.unsaved.lock().has_writer = true;
        book.learn("127.0.0.2:1", true);
        book.learn("127.0.0.3:1", true);
        assert!(!file.exists(), "the caller does not write");

        write_unsaved(&file, &book.unsaved);
        assert_eq!(std::fs::read_to_string(&file).expect("written"), "mds:1\n127.0.0.3:1\n");
        assert!(!book.unsaved.lock().has_writer);
    }
}
