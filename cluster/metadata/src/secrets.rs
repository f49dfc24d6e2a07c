//! Which rows have secrets, and what is left of these rows without them.
//!
//! Called by `mds::storage::catalogue`. Tokens and invitations are stored as hashes, and the keys
//! of volumes are wrapped, so they are no secrets. Only workers have the credentials of stores.

use crate::record::nvme::{HostSecret, NvmeExport};
use crate::record::operations::Operations;
use crate::row_key::Key;
use crate::rows::{read, write};

/// The row without its secrets, or `None` if it has none. Webhooks and the login provider are left
/// out. An NVMe host gets a `substitute`, because without any secret it would not authenticate.
///
/// # Errors
/// If the row cannot be read.
pub fn redact(
    key: Key,
    row: &[u8],
    substitute: fn() -> HostSecret,
) -> Result<Option<Vec<u8>>, String> {
    match key {
        Key::Operations => {
            let whole: Operations = read(key, row)?;
            let mut rest = whole.clone();
            rest.webhooks.clear();
            rest.login_provider = None;
            Ok((rest != whole).then(|| write(&rest)))
        }
        Key::NvmeExport(_) => {
            let mut export: NvmeExport = read(key, row)?;
            export.secrets.values_mut().for_each(|secret| *secret = substitute());
            Ok((!export.secrets.is_empty()).then(|| write(&export)))
        }
        // Each kind is named, so that whoever adds one must decide.
        Key::Counters
        | Key::Hosts
        | Key::Pools
        | Key::Quotas
        | Key::Tokens
        | Key::Volume(_)
        | Key::Segment(..)
        | Key::Deletion(_)
        | Key::Chunkserver(_)
        | Key::Copyset(_)
        | Key::Snapshot(_)
        | Key::PendingOrders(_)
        | Key::TaskTable(_)
        | Key::Audit(_)
        | Key::Sites
        | Key::Mirror(_) => Ok(None),
    }
}
