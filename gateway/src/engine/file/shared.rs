//! Files and block devices that several hosts see. Their gateways take turns by a record for each
//! file, in a directory that all share.
//!
//! Used by `Files`. Storage of this kind can not refuse a host, and a device's locks are local to
//! each host. So the source fences itself, and the destination waits for its word (`one_writer`):
//!
//! | | destination | source | state of the record |
//! |---|---|---|---|
//! | 1 | knocks, reads uncached (`takeover_waiter`) | polls faster (`ownership_watch`) | held |
//! | 2 | asks (`claim`) | | held |
//! | 3 | | loses its session, which recalls the file | yielding |
//! | 4 | | proves that nobody on its host has the file, and syncs | yielded |
//! | 5 | locks the file, and empties its page cache | | held, in the next epoch |
//!
//! A gateway that is killed at any step goes on from the record. `record_rules` has the rules,
//! `ownership_record` the bytes, `record_file` the file.

mod claim;
mod ownership_record;
pub(super) mod ownership_watch;
mod record_file;
pub(super) mod record_rules;
pub(super) mod takeover_waiter;

use crate::config::{Config, SharedFiles};
use crate::engine::OpenError;
use futures_util::FutureExt;
use ownership_record::{Name, UnixTime};
use ownership_watch::{Holding, Holdings};
use record_file::Store;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use takeover_waiter::Waiting;

/// Time between two looks at a record while nobody waits. Each costs a few calls to a file server.
const LOOK_SELDOM: Duration = Duration::from_millis(500);
/// The same while a guest may be paused.
const LOOK_OFTEN: Duration = Duration::from_millis(5);
/// Time between two knocks of a gateway that waits. Each is a synced write.
const KNOCK_EVERY: Duration = Duration::from_secs(5);
/// Time between attempts to list records whose file system is not mounted yet.
const LIST_RETRY: Duration = Duration::from_secs(10);

/// What an engine has to do with other hosts.
pub(super) enum Role {
    /// Nothing.
    Local,
    /// It has the file, or had it.
    Holds(Arc<Holding>),
    /// It waits for the file.
    Waits(Arc<Waiting>),
}

/// The shared directories of a gateway.
#[derive(Clone)]
pub(crate) struct SharedDirectories {
    sections: Vec<SharedFiles>,
    me: Name,
    holdings: Arc<Holdings>,
}

/// One shared file, as this gateway sees it.
#[derive(Clone)]
pub(super) struct SharedFile {
    pub(super) path: PathBuf,
    store: Store,
    me: Name,
    holdings: Arc<Holdings>,
}

impl SharedDirectories {
    /// Begins to look after the files that earlier processes of this gateway have not given back.
    /// Must be called in a runtime.
    pub(crate) fn start(config: &Config, id: &str) -> Self {
        let machine = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
        let me = Name::new(id, &format!("{}:{}", machine.trim(), config.link_socket.display()));
        let shared = Self { sections: config.shared_files.clone(), me, holdings: Arc::default() };
        for section in &shared.sections {
            tokio::spawn(shared.clone().inherit(section.clone(), config.session_grace).boxed());
        }
        shared
    }

    async fn inherit(self, section: SharedFiles, grace: Duration) {
        let records = section.records.clone();
        let list = move || -> std::io::Result<()> {
            for entry in std::fs::read_dir(&section.records)? {
                let inside =
                    entry?.file_name().to_string_lossy().replace("%2F", "/").replace("%25", "%");
                if let Ok(Some(shared_file)) = self.shared_file(&section.path.join(inside)) {
                    Holding::inherit(shared_file, grace);
                }
            }
            Ok(())
        };
        while let Ok(Err(error)) = tokio::task::spawn_blocking(list.clone()).await {
            tracing::warn!(
                records = %records.display(),
                %error,
                "can not list the records of shared files; create or mount the directory"
            );
            tokio::time::sleep(LIST_RETRY).await;
        }
    }

    /// `None` if the file belongs to this host alone. Only looks at the name, because the links to
    /// a device lead elsewhere on each host.
    pub(super) fn shared_file(&self, path: &Path) -> Result<Option<SharedFile>, OpenError> {
        let refused = |why| Err(OpenError::NotFound(format!("{why}: path={}", path.display())));
        if self.sections.iter().any(|section| path.starts_with(&section.records)) {
            return refused("the directory of records can not contain volumes");
        }
        let found =
            self.sections.iter().find_map(|it| Some((it, path.strip_prefix(&it.path).ok()?)));
        let Some((section, inside)) = found else { return Ok(None) };
        if inside.components().any(|part| part == Component::ParentDir) {
            return refused("a shared file must be named without \"..\"");
        }
        let parts: Vec<_> =
            inside.iter().map(|part| part.to_string_lossy().replace('%', "%25")).collect();
        let store = Store(section.records.join(parts.join("%2F")));
        Ok(Some(SharedFile {
            path: path.to_owned(),
            store,
            me: self.me.clone(),
            holdings: Arc::clone(&self.holdings),
        }))
    }
}

impl SharedFile {
    /// The refusal of an export whose epoch is over.
    fn over(&self) -> OpenError {
        OpenError::Held(format!(
            "another gateway has taken the file in the meantime, unanswered writes are not \
             carried out: path={} record={}",
            self.path.display(),
            self.store.0.display()
        ))
    }
}

fn now() -> UnixTime {
    UnixTime(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs())
}

/// Runs `work` on a thread that may block.
async fn blocking<S: Send + Sync + 'static, T: Send + 'static>(
    on: &Arc<S>,
    work: impl FnOnce(&S) -> Result<T, OpenError> + Send + 'static,
) -> Result<T, OpenError> {
    let on = Arc::clone(on);
    let done = tokio::task::spawn_blocking(move || work(&on)).await;
    done.map_err(|error| OpenError::Internal(format!("can not look at a record: error={error}")))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shared_file_has_one_record_and_local_files_have_none() {
        let sections = vec![SharedFiles { path: "/nfs".into(), records: "/nfs/r".into() }];
        let shared =
            SharedDirectories { sections, me: Name::new("a", ""), holdings: Arc::default() };
        let record = |path: &str| {
            shared.shared_file(Path::new(path)).map(|shared_file| Some(shared_file?.store.0))
        };
        assert_eq!(record("/nfs2/a"), Ok(None));
        assert_eq!(record("/nfs/a/b"), Ok(Some("/nfs/r/a%2Fb".into())));
        assert_eq!(record("/nfs/./a//b"), record("/nfs/a/b"));
        assert_ne!(record("/nfs/a%2Fb"), record("/nfs/a/b"));
        assert!(record("/nfs/a/../b").is_err() && record("/nfs/r/a").is_err());
    }
}
