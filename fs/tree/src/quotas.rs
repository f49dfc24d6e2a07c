//! Directory quotas. A new inode inherits the quota of its directory, and never changes it. The
//! transaction counts each inode that it saves, so the sums are exact.

use crate::error::{Error, Result, ensure};
use crate::keys::RowId;
use crate::tier_values::TierState;
use crate::transaction::Transaction;
use crate::values::{Inode, InodeExtras, Share};
use crate::{areas, directories, grants};
use spline_files::limits::QUOTAS_LISTED_MAX;
use spline_files::{DirectoryPath, Errno, Ino, Quota, QuotaChange, QuotaInfo, Usage};

/// A store has no size that we know. So that no program takes it for full, it shows 1 PiB.
const TIER_FREE_BYTES: u64 = 1 << 50;

pub(crate) fn set(
    tx: &mut Transaction,
    path: &DirectoryPath,
    change: QuotaChange,
) -> Result<QuotaInfo> {
    let inode = directories::resolve(tx, path)?;
    let directory = inode.ino;
    ensure(directory != Ino::ROOT, Errno::CrossesQuota)?;

    let old = match inode.extras.quota {
        Some(own) if own == directory => tx.quota(directory)?,
        Some(_) => return Err(Errno::CrossesQuota.into()),
        None => {
            ensure(inode.counts.names == 0, Errno::NotEmpty)?;
            areas::ensure_enough(tx)?;
            let extras = InodeExtras { quota: Some(directory), ..inode.extras };
            tx.update(RowId::Inode(directory), &Inode { extras, ..inode })?;
            Quota { path: path.clone(), bytes_max: None, files_max: None, bytes: 0, files: 0 }
        }
    };

    let limit = |new: Option<u64>, old| new.or(old).filter(|limit| *limit > 0);
    let quota = Quota {
        path: path.clone(),
        bytes_max: limit(change.bytes_max, old.bytes_max),
        files_max: limit(change.files_max, old.files_max),
        ..old
    };
    if quota.bytes_max.or(quota.files_max).is_none() && quota.files == 0 {
        let extras = InodeExtras { quota: None, ..inode.extras };
        tx.update(RowId::Inode(directory), &Inode { extras, ..inode })?;
        tx.remove(RowId::Quota(directory))?;
    } else {
        tx.put(RowId::Quota(directory), &quota)?;
    }
    Ok(QuotaInfo { directory, quota, has_moved: false })
}

/// Takes an inode that has been deleted out of its quota. The last one takes the quota along.
pub(crate) fn release(tx: &mut Transaction, inode: &Inode) -> Result<()> {
    let Some(directory) = inode.extras.quota else { return Ok(()) };
    tx.recount(directory, inode.share(), Share::default())?;

    if tx.quota(directory)?.files == 0 && tx.find_inode(directory)?.is_none() {
        tx.remove(RowId::Quota(directory))?;
    }
    Ok(())
}

pub(crate) fn list(tx: &mut Transaction, mut after: Ino) -> Result<Vec<QuotaInfo>> {
    let mut listed = Vec::new();
    while listed.len() < QUOTAS_LISTED_MAX {
        let next = tx.scan::<Quota>(RowId::Quota(Ino(after.0.saturating_add(1)))).next();
        let Some(row) = next.transpose()? else { break };
        after = Ino(row.number);
        if tx.find_inode(after)?.is_none_or(|directory| directory.links == 0) {
            continue;
        }

        let has_moved = match directories::resolve(tx, &row.value.path) {
            Err(Error::Refused(_)) => true,
            found => found?.ino != after,
        };
        listed.push(QuotaInfo { directory: after, quota: row.value, has_moved });
    }
    Ok(listed)
}

/// The directory whose quota counts an inode.
pub(crate) fn directory_of(tx: &mut Transaction, ino: Ino) -> Result<Option<Ino>> {
    Ok(tx.find_inode(ino)?.and_then(|inode| inode.extras.quota))
}

fn of(tx: &mut Transaction, ino: Ino) -> Result<Option<Quota>> {
    directory_of(tx, ino)?.map(|directory| tx.quota(directory)).transpose()
}

/// The bytes that an inode's quota has left, if it limits them.
pub(crate) fn room(tx: &mut Transaction, ino: Ino) -> Result<Option<u64>> {
    Ok(of(tx, ino)?.and_then(|quota| Some(quota.bytes_max?.saturating_sub(quota.bytes))))
}

pub(crate) fn is_low(tx: &mut Transaction, ino: Ino) -> Result<bool> {
    let Some(room) = room(tx, ino)? else { return Ok(false) };
    Ok(room < areas::early_bytes(tx.totals()?))
}

/// What `statfs` shows at an inode.
pub(crate) fn usage(tx: &mut Transaction, ino: Ino) -> Result<Usage> {
    let mut usage = grants::usage(tx)?;
    // The size shrinks too, because programs take the difference for the used space.
    let unbacked_bytes = usage.free_bytes.saturating_sub(tx.pool_room);
    usage.free_bytes -= unbacked_bytes;
    usage.total_bytes = usage.total_bytes.saturating_sub(unbacked_bytes);

    if let Some(TierState { settings, totals, .. }) = tx.get(RowId::Tier)? {
        let more_bytes = if settings.is_on && tx.pool_room > 0 { TIER_FREE_BYTES } else { 0 };
        usage.free_bytes = usage.free_bytes.saturating_add(more_bytes);
        usage.total_bytes =
            usage.total_bytes.saturating_add(totals.cold_bytes).saturating_add(more_bytes);
    }
    let Some(quota) = of(tx, ino)? else { return Ok(usage) };

    if let Some(limit) = quota.bytes_max {
        usage.free_bytes = usage.free_bytes.min(limit.saturating_sub(quota.bytes));
        usage.total_bytes = quota.bytes.saturating_add(usage.free_bytes);
        usage.metadata_bytes = 0;
    }
    if quota.files_max.is_some() {
        (usage.inodes, usage.inodes_max) = (quota.files, quota.files_max);
    }
    Ok(usage)
}
