//! The calls that back up the metadata, and end the recovery after a restore.

use crate::MdsClient;
use crate::error::{Error, Result, with_causes};
use futures_util::TryStreamExt;
use serde::Serialize;
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader::Repeat;
use std::time::Duration;

/// Longest wait for the next megabyte of a backup.
const PIECE_LIMIT: Duration = Duration::from_secs(30);

/// What it costs to end a recovery without those who do not answer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Loss {
    /// Whether it has been ended.
    pub accepted: bool,
    /// Copysets whose leaders have not answered.
    pub copysets: Vec<u32>,
    /// Silent chunkservers, if they may hold copysets that nobody else knows.
    pub chunkservers: Vec<u32>,
    /// Volumes with chunks in these copysets.
    pub hurt: Vec<String>,
    /// Volumes that may have chunks there of which nothing is known.
    pub at_risk: Vec<String>,
}

impl MdsClient {
    /// All metadata of one moment, and the keys of the authority, which are empty if the server
    /// keeps them back.
    pub async fn backup(&self) -> Result<(Vec<u8>, Vec<u8>)> {
        // As a change, so that the metadata of another cluster does not replace a good backup.
        let leader = self.as_caller();
        let asked =
            leader.ask_stream(self.call(Repeat::Never), pb::recovery::Backup, pb::BackupRequest {});
        let mut pieces = self.explain(asked.await)?.message;

        let mut bytes = Vec::new();
        let mut keys = Vec::new();
        let mut total = None;
        while let Some(piece) = tokio::time::timeout(PIECE_LIMIT, pieces.try_next())
            .await
            .map_err(incomplete)?
            .map_err(incomplete)?
        {
            bytes.extend(piece.data);
            keys.extend(piece.authority_keys);
            total = Some(piece.total_bytes);
        }

        if total != Some(bytes.len() as u64) {
            return Err(Error::BackupIncomplete(format!("bytes={}", bytes.len())));
        }
        Ok((bytes, keys))
    }

    /// Tells the loss, and accepts it if `confirmed`.
    pub async fn accept_loss(&self, confirmed: bool) -> Result<Loss> {
        let asked = self.change(pb::recovery::AcceptLoss, pb::AcceptLossRequest { confirmed });
        let pb::AcceptLossReply { copysets, chunkservers, hurt, at_risk } = asked.await?;
        Ok(Loss { accepted: confirmed, copysets, chunkservers, hurt, at_risk })
    }
}

fn incomplete(cause: impl Into<anyhow::Error>) -> Error {
    Error::BackupIncomplete(with_causes(cause))
}
