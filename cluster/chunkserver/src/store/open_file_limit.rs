//! Decides how many chunks are kept open: as many as configured, if the process may open that many
//! files.
//!
//! Called at the start, before anything is opened. Must not know: chunks.

use anyhow::ensure;
use spline_process::open_files;

/// Files other than chunks: connections of a few hundred gateways and peers, the log, files that a
/// checkpoint opens.
const OTHERS: u64 = 1024;
/// The lowest limit with which a chunkserver can run.
const LEAST: u64 = 256;

/// Raises the limit on open files if it is too low for `configured` chunks. Returns how many to
/// keep open.
///
/// # Errors
/// If the limit is too low to run at all and can not be raised.
pub fn chunks(configured: u32) -> anyhow::Result<usize> {
    let needed = u64::from(configured) + OTHERS;
    let limit = open_files::allow(needed);
    let chunks = share(configured, limit)?;
    if chunks < configured {
        tracing::warn!(
            limit,
            needed,
            open_chunks = chunks,
            "fewer chunks are kept open than configured, raise the limit on open files \
             (LimitNOFILE, ulimit -n)"
        );
    }
    Ok(chunks as usize)
}

/// Returns how many of `limit` files are for chunks.
fn share(configured: u32, limit: u64) -> anyhow::Result<u32> {
    ensure!(
        limit >= LEAST,
        "process may open too few files, raise the limit (LimitNOFILE in the unit, ulimit -n): \
         limit={limit} needed={} least={LEAST}",
        u64::from(configured) + OTHERS
    );
    let left = limit - OTHERS.min(limit / 2);
    Ok(u32::try_from(left).unwrap_or(u32::MAX).min(configured))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_get_what_others_leave() {
        let shares = [(1 << 20, 2048), (3072, 2048), (3071, 2047), (1024, 512), (256, 128)];
        for (limit, chunks) in shares {
            assert_eq!(share(2048, limit).expect("is enough"), chunks, "limit={limit}");
        }
        assert_eq!(share(16, 256).expect("is enough"), 16);
        let why = share(2048, 255).expect_err("is too few").to_string();
        assert!(why.contains("ulimit -n") && why.contains("needed=3072"), "{why}");
    }
}
