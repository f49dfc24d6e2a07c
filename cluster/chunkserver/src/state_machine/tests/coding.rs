//! What may happen between the two entries that make a stripe.

use super::*;
use crate::state_machine::fence::coding::PendingStripe;
use crate::store::MapId;
use crate::store::chunk_store::NewStripe;
use crate::store::stripe::{BlockSet, Stripe, StripeId};
use spline_types::{Era, Invalid};

static BLOCK: [u8; 4096] = [7; 4096];

/// Those of the first part.
fn blocks(bits: u16) -> BlockSet {
    let mut set = BlockSet::EMPTY;
    set.0[0] = bits;
    set
}

/// A replica with one chunk, whose first block is in stripe 1, and whose second lies in a slot.
struct Coder {
    replica: Replica,
    index: u64,
}

impl Coder {
    async fn new() -> Self {
        let mut coder = Self { replica: Replica::new(), index: 0 };
        coder.write(0).await;
        coder.begin(1).await;
        assert_eq!(coder.finish(1, 0, 0b01).await, Ok(()));
        coder.write(1).await;
        assert_eq!(coder.coded(), 0b01);
        coder
    }

    async fn log(&mut self, command: Command, payload: Bytes) -> Result<(), Fault> {
        self.index += 1;
        let entry = (at(self.index), command.encode(payload, Level::newest()));
        decode_answer(&self.replica.machine.apply(&[entry]).await.expect("applies")[0])
    }

    async fn write(&mut self, block: u32) {
        let write = Command::Chunk(write_at(chunk(1, 0), block * 4096, 4096));
        assert_eq!(self.log(write, Bytes::from_static(&BLOCK)).await, Ok(()));
    }

    async fn fill(&mut self, stripe: u64) {
        let fill = Command::Fill { chunk: chunk(1, 0), stripe: StripeId(stripe), first: 0 };
        assert_eq!(self.log(fill, Bytes::from_static(&BLOCK)).await, Ok(()));
    }

    async fn begin(&mut self, id: u64) {
        let pending = PendingStripe { chunk: chunk(1, 0), id: StripeId(id), since: Era::FIRST };
        assert_eq!(self.log(Command::Begin(Some(pending)), Bytes::new()).await, Ok(()));
    }

    async fn finish(&mut self, id: u64, carried: u16, fresh: u16) -> Result<(), Fault> {
        let stripe = Stripe { id: StripeId(id), rows: blocks(1).rows(), ..Stripe::default() };
        let maps = [(MapId::LIVING, blocks(fresh))].into();
        let new = NewStripe { stripe, carried: blocks(carried), maps };
        self.log(Command::Finish(chunk(1, 0)), new.encode()).await
    }

    fn coded(&self) -> u16 {
        let map = self.replica.shared.store.get(chunk(1, 0)).expect("has a map").map();
        map.history.coded.as_ref().map_or(0, |coded| coded.blocks.0[0])
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_block_that_was_filled_meanwhile_keeps_its_slot() {
    let mut coder = Coder::new().await;
    coder.begin(2).await;
    coder.fill(1).await;

    // The leader has read the part before the fill, so the stripe has zeros for that block.
    assert_eq!(coder.finish(2, 0, 0b11).await, Ok(()));
    assert_eq!(coder.coded(), 0);
    assert_eq!(coder.replica.read(chunk(1, 0), 4096), BLOCK);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fill_from_an_earlier_stripe_changes_nothing() {
    let mut coder = Coder::new().await;
    coder.begin(2).await;
    assert_eq!(coder.finish(2, 0b01, 0b10).await, Ok(()));
    coder.fill(1).await;
    assert_eq!(coder.coded(), 0b11);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stripe_is_refused_if_it_was_cancelled_or_lacks_a_coded_block() {
    let mut coder = Coder::new().await;
    coder.begin(2).await;
    coder.begin(3).await;
    assert_eq!(coder.finish(2, 0b01, 0b10).await, Err(Fault::Invalid(Invalid::Gone)));
    assert_eq!(coder.finish(3, 0, 0b10).await, Err(Fault::Internal));
    assert_eq!(coder.coded(), 0b01);
}
