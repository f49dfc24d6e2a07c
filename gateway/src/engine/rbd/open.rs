//! Opens an image for a session: checks that it can be a volume, and then takes its lock, lets it
//! wait for a migration, or only reads it.
//!
//! Everything here blocks.

use super::connections::{OpenImage, refused};
use super::exclusive_lock::Holder;
use super::image_table::{ImageEntry, ImageTable};
use super::session_record::Record;
use super::takeover::{Takeover, epoch_of};
use super::volume::usable;
use super::{Cluster, move_record};
use crate::engine::{Content, OpenError, OpenMode, OpenOptions, hash, replaced};
use spline_link::Identity;
use spline_rbd::{Errno, ImageName, RbdError};
use spline_types::limits::VOLUME_BYTES_MAX;
use spline_types::{Epoch, MoveRecord, VolumeName};
use std::sync::Arc;

/// What an image is opened for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Read,
    Write,
    /// To read it while the source of a migration writes. librbd opens it read-only, and then
    /// neither watches it, nor takes its lock, nor keeps its object map.
    Wait,
}

/// An image that has been opened for a session.
pub(super) struct ReadyImage {
    pub(super) opened: OpenImage,
    pub(super) entry: ImageEntry,
    pub(super) record: Option<Record>,
    /// If it waits: the source's session, and the first one since which nobody else had the image.
    pub(super) waits_for: Option<(Epoch, Epoch)>,
    pub(super) read_only: bool,
    without_lock: bool,
    pub(super) volatile_cache: bool,
    pub(super) length: u64,
    pub(super) move_record: MoveRecord,
}

impl ReadyImage {
    /// The image once it is taken. Its last holder may have moved it since it was inspected.
    fn held(self, record: Record, volume: &VolumeName) -> Result<Self, OpenError> {
        let move_record = move_record::read(&self.opened, volume)?;
        Ok(Self { record: Some(record), move_record, ..self })
    }
}

/// Opens an image and takes its lock. If it can not be written and nobody wants to write, only
/// opens it. Blocks.
pub(super) fn open(
    cluster: &Cluster,
    at: &ImageName,
    volume: &VolumeName,
    holder: &Holder,
    images: &Arc<ImageTable>,
    options: &OpenOptions,
) -> Result<ReadyImage, OpenError> {
    let reader =
        || inspect(cluster, at, volume, images, options.known, options.content, Purpose::Read);

    if at.snapshot.is_some() {
        return if options.read_only {
            reader()
        } else {
            Err(OpenError::NotFound(format!(
                "a snapshot can only be read, add --read-only: volume={volume}"
            )))
        };
    }

    if options.mode != OpenMode::Alone {
        let purpose = if options.mode == OpenMode::Wait { Purpose::Wait } else { Purpose::Write };
        return migrate(
            inspect(cluster, at, volume, images, options.known, options.content, purpose)?,
            at,
            volume,
            holder,
            options,
        );
    }

    let taken =
        inspect(cluster, at, volume, images, options.known, options.content, Purpose::Write)
            .and_then(|ready| {
                let record = holder.take(
                    &ready.opened,
                    volume,
                    ready.entry.identity,
                    options,
                    ready.without_lock,
                )?;
                ready.held(record, volume)
            });
    match taken {
        Err(OpenError::Held(_) | OpenError::NotFound(_)) if options.read_only => reader(),
        taken => taken,
    }
}

/// Lets an open image wait, or takes it over. Blocks.
fn migrate(
    ready: ReadyImage,
    at: &ImageName,
    volume: &VolumeName,
    holder: &Holder,
    options: &OpenOptions,
) -> Result<ReadyImage, OpenError> {
    if ready.without_lock {
        return Err(OpenError::NotFound(format!(
            "image has no exclusive lock, which a migration needs: volume={volume}; end its \
             export, and turn it on with rbd feature enable {} exclusive-lock",
            path(at)
        )));
    }
    let takeover = Takeover { holder, opened: &ready.opened, volume, seen: options.resumes };
    if options.mode == OpenMode::Take {
        let record = takeover.run(ready.entry.identity)?;
        return ready.held(record, volume);
    }
    let last = takeover.source()?;
    takeover.ensure_source_can_yield(last.as_ref())?;
    let epoch = options.resumes.unwrap_or(epoch_of(last.as_ref()));
    let since = last.map_or(epoch, |last| last.since.min(epoch));
    Ok(ReadyImage { waits_for: Some((epoch, since)), ..ready })
}

/// Opens an image and finds out its properties. Blocks.
pub(super) fn inspect(
    cluster: &Cluster,
    at: &ImageName,
    volume: &VolumeName,
    images: &Arc<ImageTable>,
    known: Option<Identity>,
    content: Content,
    purpose: Purpose,
) -> Result<ReadyImage, OpenError> {
    let read_only = purpose == Purpose::Read;
    let failed = |error: RbdError| refused(volume.as_str(), &error);
    let opened = cluster.connections.open(at, purpose != Purpose::Write).map_err(failed)?;
    let image = &opened.image;

    let identity = identity(&opened, at).map_err(failed)?;
    if let Some(known) = known.filter(|known| *known != identity) {
        return Err(replaced(volume, identity, known));
    }

    let move_record = match at.snapshot {
        Some(_) => MoveRecord::default(),
        None => move_record::read(&opened, volume)?,
    };
    content.ensure_not_moved(identity, &move_record)?;

    let without_lock = !read_only && !image.has_lock().map_err(failed)?;
    if without_lock && !cluster.config.without_lock.iter().any(|allowed| *allowed == path(at)) {
        let path = path(at);
        return Err(OpenError::NotFound(format!(
            "image has no exclusive lock, so that two guests could write it: volume={volume}; \
             turn it on with rbd feature enable {path} exclusive-lock, or accept that with \
             without_lock = [\"{path}\"] in [[ceph]] of the gateway's config"
        )));
    }

    let length = image.size().map_err(failed)?;
    if !(1..=VOLUME_BYTES_MAX).contains(&usable(length)) {
        return Err(OpenError::NotFound(format!(
            "image is empty or too large for a volume: volume={volume} bytes={length} \
             limit={VOLUME_BYTES_MAX}"
        )));
    }

    let volatile_cache = !read_only && image.is_cached().map_err(failed)?;
    let entry = match purpose {
        Purpose::Wait => images.entry(identity, false),
        Purpose::Read | Purpose::Write => images.enter(identity, volume)?,
    };
    Ok(ReadyImage {
        opened,
        entry,
        record: None,
        waits_for: None,
        read_only,
        without_lock,
        volatile_cache,
        length,
        move_record,
    })
}

/// The image as the rbd tools write it.
fn path(at: &ImageName) -> String {
    match at.namespace.as_str() {
        "" => format!("{}/{}", at.pool, at.image),
        namespace => format!("{}/{namespace}/{}", at.pool, at.image),
    }
}

/// Identifies an image by the ids of cluster, pool and image, which are never used again. The
/// highest bit tells it from other engines'.
fn identity(opened: &OpenImage, at: &ImageName) -> Result<Identity, RbdError> {
    let (pool, id) = opened.image.id()?;
    let snapshot = at.snapshot.as_deref().unwrap_or_default();
    let (high, low) = (
        hash(opened.connection.client().fsid()),
        hash(&format!("{pool}/{}/{id}@{snapshot}", at.namespace)),
    );
    Identity::new(high | 1 << 63, low)
        .ok_or(RbdError::Call { call: "rbd_get_id", errno: Errno::INVAL })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values were computed by another implementation of FNV-1a.
    #[test]
    fn the_hash_of_an_identity_never_changes() {
        assert_eq!(hash(""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(hash("a7f64266-0894-4f1e-a635-d0aeaca0e993"), 0x5407_40cb_523a_aee4);
        assert_eq!(hash("2/tenant/10a26b8b4567@früh"), 0xcbde_44e6_f33f_9506);
    }
}
