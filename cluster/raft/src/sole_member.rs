//! Makes one replica the only member of its group, without the consent of the others.
//!
//! Called by `host`, while the replica is stopped. Entries that only the others have are lost. If
//! the others return, they are a second group, so the caller must give the replica a new id.

use std::collections::BTreeSet;
use std::io;

use openraft::EntryPayload;
use spline_types::ClusterLevel;

use crate::codec;
use crate::log_store::{self, LogStore};
use crate::openraft_types::{Entry, LeaderId, LogId, Membership, Vote};
use crate::vocabulary::{GroupId, LogCommand, NodeId};
use crate::wal::{Wal, WalEntry};

/// Entries of one append, so that each fits into a batch of the log.
const ENTRIES_AT_ONCE: usize = 1024;

/// How a group goes on with one replica.
#[derive(Clone, Debug)]
pub struct SoleMember {
    /// The replica's new id.
    pub node: NodeId,
    /// The lowest term in which it leads.
    pub term: u64,
    /// Applied before anything that it serves.
    pub commands: Vec<LogCommand>,
}

/// Appends the commands, and then the membership. After a crash, all of it may be repeated.
pub(crate) async fn append(
    wal: &Wal,
    level: &ClusterLevel,
    group: GroupId,
    SoleMember { node, term, commands }: SoleMember,
) -> io::Result<()> {
    let open = async || {
        let (wal, level) = (wal.clone(), level.clone());
        tokio::task::spawn_blocking(move || LogStore::open(wal, group, level)).await?
    };

    let log = open().await?;
    let term = term.max(log.vote().map_or(0, |vote| vote.leader_id.term + 1));
    log.save_vote(&Vote::new(term, node.0)).await?;

    // The vote has waited for what the stopped replica had queued, so the log's end is final now.
    let next = open().await?.last().map_or(0, |last| last.index + 1);
    let members = Membership::new_with_defaults(vec![BTreeSet::from([node.0])], []);
    // No command may have index 0, which other logs use for their first membership.
    let payloads = std::iter::once(EntryPayload::Blank)
        .chain(commands.into_iter().map(|command| EntryPayload::Normal(command.into())))
        .chain([EntryPayload::Membership(members)]);
    let encode = |(index, payload)| {
        let log_id = LogId::new(LeaderId { term, node_id: node.0 }, index);
        let (index, header, command) = codec::encode_entry(Entry { log_id, payload }, level.get());
        WalEntry { index, header, command }
    };

    for entries in Vec::from_iter((next..).zip(payloads).map(encode)).chunks(ENTRIES_AT_ONCE) {
        log_store::done(|done| wal.append(group, entries.to_vec(), done)).await?;
    }
    Ok(())
}
