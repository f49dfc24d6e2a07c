//! Restores the metadata from a backup of any age, or from none, and checks `newest_copy_wins`:
//! nothing is undone that the catalogue knew.

use crate::cluster::{DATA_DIR, Node, Role};
use crate::operator::calls::Calls;
use crate::operator::servers::{METADATA_BACKUP, Servers};
use crate::plan::{any, chance};
use crate::{coverage, faults, trace};
use spline_admin::Error;
use spline_admin::volumes::{Filter, Volume};
use spline_mds::Source;
use spline_trust::TokenRole;
use spline_types::{LabelChange, VolumeName};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::Path;

/// More than the catalogue of a run has.
const CATALOGUE_BYTES_MAX: usize = 256 << 10;

pub(super) struct Metadata<'a> {
    calls: &'a Calls,
    servers: &'a Servers,
    /// All that were made, also before earlier restores.
    backups: RefCell<Vec<Vec<u8>>>,
    /// The name of the token that was added last.
    token: RefCell<Option<String>>,
}

impl<'a> Metadata<'a> {
    pub(super) fn new(calls: &'a Calls, servers: &'a Servers) -> Self {
        Self { calls, servers, backups: RefCell::default(), token: RefCell::default() }
    }

    pub(super) async fn back_up(&self) {
        let back_up = async || self.calls.mds.backup().await;
        let (backup, _) = self.calls.persist("back the metadata up", back_up).await;
        self.backups.borrow_mut().push(backup);
    }

    /// Backs the metadata up, and then replaces a token by another.
    pub(super) async fn change(&self) {
        self.back_up().await;
        let (calls, name) = (self.calls, self.calls.unique("token"));
        if let Some(old) = self.token.replace(Some(name.clone())) {
            let remove = async || calls.mds.remove_token(old.clone()).await;
            calls.persist(&format!("remove {old}"), remove).await;
        }

        let add = async || match calls
            .mds
            .add_token(name.clone(), TokenRole::Viewer, String::new(), None, None)
            .await
        {
            Err(Error::AlreadyExists(_)) => Ok(()),
            added => added.map(drop),
        };
        calls.persist(&format!("add {name}"), add).await;
    }

    /// Loses all metadata servers, as soon as the catalogue has all changes so far.
    pub(super) async fn lose_and_restore(&self) {
        let known = self.facts().await;
        self.wait_for_catalogue().await;

        let backup = any(self.backups.borrow().iter()).cloned().expect("a run begins with one");
        let (source, counter) = if chance(0.75) {
            (Source::Path(Path::new(METADATA_BACKUP)), "check.restore_from_backup")
        } else {
            (Source::Chunkservers, "check.restore_from_catalogue")
        };
        self.servers.lose_metadata(&backup, source).await;

        let found = self.facts().await;
        if let Some(undone) = known.difference(&found).next() {
            trace::violation("newest_copy_wins", format!("{undone} is undone: {found:?}"));
        }
        coverage::add(counter, 1);
    }

    /// What only the operator's next step may end.
    async fn facts(&self) -> BTreeSet<String> {
        let mds = &self.calls.mds;
        let list = async || {
            let tokens = BTreeSet::from_iter(mds.tokens().await?.into_iter().map(|it| it.name));
            let volumes = mds.list(&Filter::default()).await?;
            let names = BTreeSet::from_iter(volumes.iter().map(|it| (&it.name, it.id, &it.key)));
            let mut facts =
                BTreeSet::from([format!("tokens {tokens:?}"), format!("volumes {names:?}")]);

            let rests =
                |it: &&Volume| it.overwrite.as_ref().is_some_and(|mark| mark.task.is_none());
            facts.extend(volumes.iter().filter(rests).map(|it| format!("mark of {}", it.name)));
            let snapshots = mds.snapshots(None, false).await?;
            facts.extend(snapshots.iter().map(|it| format!("snapshot {}", it.full_name())));
            Ok::<_, Error>(facts)
        };
        self.calls.persist("list what the metadata has", list).await
    }

    /// Sets a label that is new, and waits until most chunkservers have it on their disks. A
    /// catalogue with that label has all earlier changes.
    async fn wait_for_catalogue(&self) {
        let (calls, value) = (self.calls, self.calls.unique("change"));
        let label = [LabelChange::setting(&format!("last={value}")).expect("a valid label")];
        let set = async || {
            let volumes = calls.mds.list(&Filter::default()).await?;
            let name: VolumeName = volumes[0].name.parse().expect("a valid name");
            calls.mds.label(&name, &label).await
        };
        calls.persist(&format!("set the label {value}"), set).await;

        let is_known = || {
            let all = calls.cluster.with_role(Role::Chunkserver);
            2 * all.filter(|node| catalogue_has(node, &value)).count()
                > calls.cluster.plan.chunkservers
        };
        calls.until("see it in the catalogue", is_known).await;
    }
}

/// Whether a text is in the catalogue that a chunkserver would have after a power cut.
fn catalogue_has(node: &Node, text: &str) -> bool {
    let mut disk = faults::on_disk(node, |disk| disk.durable_copy());
    let Ok(inode) = disk.find(&format!("{DATA_DIR}/catalogue")) else { return false };
    let mut bytes = vec![0; CATALOGUE_BYTES_MAX];
    let length = disk.file(inode).read(0, &mut bytes);
    bytes[..length].windows(text.len()).any(|part| part == text.as_bytes())
}
