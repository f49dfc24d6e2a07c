//! Who gets space on one server. Its disk has two chunks, of which one is spare.

use crate::change::{Change, chunk};
use crate::eras::with_a_server;
use crate::replica::COPYSET;
use crate::until;
use bytes::Bytes;
use spline_chunkserver::metrics::NoSpaceCause;
use spline_chunkserver::replica::copyset::Copyset;
use spline_chunkserver::state_machine::command::Command;
use spline_types::limits::{CHUNK_BLOCK_BYTES as BLOCK, CHUNK_BYTES, CHUNK_PART_BYTES as PART};
use spline_types::space::Fill;
use spline_types::space::SpacePriority::{self, Background, Discard, Guest, Reserve};
use spline_types::{
    ChunkCommand, ChunkOp, ChunkRange, ChunkserverId, Era, Fault, TenantId, Unavailable, View,
    VolumeId,
};
use spline_wire::chunk_messages::RequestTerms;
use std::collections::HashSet;
use std::sync::Arc;

const NO_SPACE: Result<(), Fault> = Err(Fault::NoSpace);

/// Takes space in the first chunk. From era 2 on, there is a snapshot.
fn zeroes(era: u64, offset: u32, length: u32) -> ChunkCommand {
    ChunkCommand {
        op: ChunkOp::WriteZeroes,
        range: ChunkRange::new(offset, length).expect("inside"),
        view: View { era: Era::new(era), ..View::PLAIN },
        ..Change::write(0, BLOCK, 0).command(COPYSET)
    }
}

fn discard(era: u64, offset: u32, length: u32) -> ChunkCommand {
    ChunkCommand { op: ChunkOp::Discard, ..zeroes(era, offset, length) }
}

async fn send(
    copyset: &Copyset,
    priority: SpacePriority,
    command: ChunkCommand,
) -> Result<(), Fault> {
    let terms = RequestTerms { priority, ..Default::default() };
    copyset.serve(command, terms, Bytes::new()).await.map(drop)
}

#[test]
fn the_background_gets_no_more_of_a_nearly_full_disk_before_any_report() {
    with_a_server(async |server, copyset| {
        assert_eq!(send(copyset, Background, zeroes(1, 0, 230 * PART)).await, Ok(()));

        let next = zeroes(1, 230 * PART, BLOCK);
        assert_eq!(send(copyset, Background, next).await, NO_SPACE);
        assert_eq!(server.metrics.space_refusals(Background, NoSpaceCause::Disk).get(), 1);
        assert_eq!(send(copyset, Background, zeroes(1, 0, BLOCK)).await, Ok(()), "it overwrites");
        assert_eq!(send(copyset, Guest, next).await, Ok(()));
    });
}

#[test]
fn a_guest_that_fills_the_disk_with_large_writes_leaves_room_for_deletions() {
    with_a_server(async |_, copyset| {
        let slabs = &copyset.shared().store.disk().slabs;
        let whole = zeroes(1, 0, CHUNK_BYTES);
        assert_eq!(send(copyset, Guest, whole).await, Ok(()));
        assert_eq!(send(copyset, Guest, ChunkCommand { chunk: chunk(1), ..whole }).await, NO_SPACE);
        until("a full disk", async || slabs.full()).await;

        assert_eq!(send(copyset, Guest, zeroes(2, 0, BLOCK)).await, NO_SPACE);
        assert_eq!(send(copyset, Discard, zeroes(2, 0, BLOCK)).await, NO_SPACE, "it is no edge");
        assert_eq!(send(copyset, Guest, discard(2, 512, 2 * PART)).await, Ok(()));
        assert_eq!(send(copyset, Reserve, zeroes(2, 8 * PART, 64 * PART)).await, Ok(()));
    });
}

#[test]
fn a_full_tenant_discards_after_a_snapshot_and_in_a_clone() {
    with_a_server(async |server, copyset| {
        let tenant = TenantId::new(2);
        let of_tenant = |mut command: ChunkCommand| {
            command.chunk.volume = VolumeId::of_tenant(tenant, 1, false);
            command
        };
        assert_eq!(send(copyset, Guest, of_tenant(zeroes(1, 0, 8 * PART))).await, Ok(()));

        server.state.nearly_full_tenants.store(Arc::new([tenant].into()));
        let new = of_tenant(zeroes(1, 8 * PART, BLOCK));
        assert_eq!(send(copyset, Background, new).await, NO_SPACE);
        assert_eq!(send(copyset, Guest, new).await, Ok(()));

        server.state.full_tenants.store(Arc::new([tenant].into()));
        let mut in_clone = ChunkCommand { chunk: chunk(1), ..discard(2, 0, PART) };
        in_clone.view.layered = true;
        assert_eq!(send(copyset, Guest, of_tenant(zeroes(2, 0, BLOCK))).await, NO_SPACE);
        for command in [discard(2, 0, PART), discard(2, PART + 512, PART), in_clone] {
            assert_eq!(send(copyset, Guest, of_tenant(command)).await, Ok(()), "{command:?}");
        }
        assert_eq!(send(copyset, Reserve, of_tenant(zeroes(2, 4 * PART, BLOCK))).await, Ok(()));
        assert_eq!(server.metrics.tenant_refusals.get(), 1);
    });
}

#[test]
fn guests_wait_for_a_full_member_while_a_deletion_is_freed() {
    with_a_server(async |server, copyset| {
        let members = Arc::new(HashSet::from([ChunkserverId::new(1)]));
        let new = zeroes(1, PART, BLOCK);
        server.state.nearly_full.store(Arc::clone(&members));
        assert_eq!(send(copyset, Background, new).await, NO_SPACE);

        server.state.full.store(members);
        assert_eq!(send(copyset, Guest, new).await, NO_SPACE);
        assert_eq!(send(copyset, Reserve, zeroes(1, 0, BLOCK)).await, Ok(()));

        until("a guest that waits", async || {
            let deletion = Command::DeleteVolume(VolumeId::new(8));
            copyset.propose(deletion, Bytes::new()).await.expect("deletes");
            send(copyset, Guest, new).await == Err(Fault::Unavailable(Unavailable::Overloaded))
        })
        .await;
    });
}

#[test]
fn guests_wait_for_a_full_member_that_gives_up_stale_data() {
    with_a_server(async |server, copyset| {
        let members = Arc::new(HashSet::from([ChunkserverId::new(1)]));
        let new = zeroes(1, PART, BLOCK);
        server.state.full.store(Arc::clone(&members));
        assert_eq!(send(copyset, Guest, new).await, NO_SPACE);

        server.state.note_stale_data(&members);
        let later = Err(Fault::Unavailable(Unavailable::Overloaded));
        assert_eq!(send(copyset, Guest, new).await, later);
        assert_eq!(send(copyset, Background, new).await, NO_SPACE);
    });
}

#[test]
fn one_write_of_each_volume_gets_the_next_free_slot_without_being_sent_again() {
    with_a_server(async |server, copyset| {
        let members = Arc::new(HashSet::from([ChunkserverId::new(1)]));
        server.state.full.store(Arc::clone(&members));
        server.state.note_stale_data(&members);

        let mut of_other_volume = zeroes(1, 0, BLOCK);
        of_other_volume.chunk.volume = VolumeId::new(8);
        let [first, second, other] = [zeroes(1, 0, BLOCK), zeroes(1, PART, BLOCK), of_other_volume]
            .map(|write| send(copyset, Guest, write));
        let has_room = async { server.state.full.store(Arc::default()) };
        let (first, second, other, ()) = tokio::join!(biased; first, second, other, has_room);
        let later = Err(Fault::Unavailable(Unavailable::Overloaded));
        assert_eq!([first, second, other], [Ok(()), later, Ok(())]);
    });
}

#[test]
fn guests_wait_for_stale_data_on_the_leaders_disk_before_a_report_calls_that_full() {
    with_a_server(async |server, copyset| {
        let slabs = &copyset.shared().store.disk().slabs;
        let whole = zeroes(1, 0, CHUNK_BYTES);
        assert_eq!(send(copyset, Guest, whole).await, Ok(()));
        assert_eq!(send(copyset, Guest, ChunkCommand { chunk: chunk(1), ..whole }).await, NO_SPACE);
        until("a full disk", async || slabs.full()).await;

        let new = zeroes(2, 0, BLOCK);
        server.state.note_stale_data(&HashSet::from([ChunkserverId::new(2)]));
        assert_eq!(send(copyset, Guest, new).await, NO_SPACE, "that is another disk");

        server.state.note_stale_data(&HashSet::from([ChunkserverId::new(1)]));
        let later = Err(Fault::Unavailable(Unavailable::Overloaded));
        assert_eq!(send(copyset, Guest, new).await, later);
        assert_eq!(send(copyset, Background, new).await, NO_SPACE);
    });
}

#[test]
fn guests_take_only_a_share_of_a_fuller_member_before_its_next_report() {
    with_a_server(async |server, copyset| {
        let fill = Fill { used: 0, limit: PART.into() };
        server.state.note_fills([(ChunkserverId::new(1), fill)].into());
        let large = zeroes(1, 0, 200 * PART);
        assert!(matches!(send(copyset, Guest, large).await, Err(Fault::Unavailable(_))));
        assert_eq!(send(copyset, Guest, zeroes(1, 0, BLOCK)).await, Ok(()), "it overwrites");
        assert_eq!(send(copyset, Reserve, zeroes(1, 200 * PART, 32 * PART)).await, Ok(()));

        server.state.note_fills(Default::default());
        assert_eq!(send(copyset, Guest, large).await, Ok(()));
    });
}
