//! The space that is reserved for this connection. No address is handed out twice. Pure.

use spline_files::limits::{GRANT_BYTES, PART_BYTES};
use spline_files::{SpaceGrant, Span, ToServer};
use std::collections::VecDeque;

#[derive(Default)]
pub(crate) struct Grants {
    /// What is left of each, the oldest first.
    unused: VecDeque<SpaceGrant>,
    is_asking: bool,
}

impl Grants {
    /// The place for a write. It gives back what it skips.
    pub(crate) fn take(&mut self, length: u64, outbox: &mut Vec<ToServer>) -> Option<SpaceGrant> {
        while let Some(grant) = self.unused.pop_front() {
            let Span { address, .. } = grant.span;
            let is_parts = length.is_multiple_of(PART_BYTES);
            let start = if is_parts { address.next_multiple_of(PART_BYTES) } else { address };
            let span = Span { address: start, length };
            if span.end() > grant.span.end() {
                outbox.push(ToServer::Abandon(grant.span));
                continue;
            }

            outbox.extend(
                (start > address).then(|| ToServer::Abandon(Span::between(address, start))),
            );
            if span.end() < grant.span.end() {
                let rest = Span::between(span.end(), grant.span.end());
                self.unused.push_front(SpaceGrant { span: rest, ..grant });
            }
            return Some(SpaceGrant { span, ..grant });
        }
        None
    }

    /// Asks for the next grant early enough that writes need not wait for it.
    pub(crate) fn top_up(&mut self, outbox: &mut Vec<ToServer>) {
        let unused: u64 = self.unused.iter().map(|grant| grant.span.length).sum();
        if unused < GRANT_BYTES / 2 && !std::mem::replace(&mut self.is_asking, true) {
            outbox.push(ToServer::Reserve);
        }
    }

    pub(crate) fn take_answer(&mut self, grant: Option<SpaceGrant>) {
        self.is_asking = false;
        self.unused.extend(grant);
    }

    /// Gives back all that have this epoch, or an older one.
    pub(crate) fn abandon_up_to(&mut self, epoch: u64, outbox: &mut Vec<ToServer>) {
        while let Some(grant) = self.unused.pop_front_if(|grant| grant.epoch <= epoch) {
            outbox.push(ToServer::Abandon(grant.span));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_files::limits::BLOCK_BYTES;

    #[test]
    fn each_block_of_a_grant_is_either_handed_out_or_given_back() {
        let (mut grants, mut outbox) = (Grants::default(), Vec::new());
        let span = Span { address: BLOCK_BYTES, length: 5 * PART_BYTES };
        grants.take_answer(Some(SpaceGrant { epoch: 1, era: 1, span }));

        let lengths = [PART_BYTES, PART_BYTES + BLOCK_BYTES, PART_BYTES, PART_BYTES];
        let places = lengths.map(|length| grants.take(length, &mut outbox).map(|it| it.span));
        let addresses = places.map(|place| place.map(|span| span.address / PART_BYTES));
        assert_eq!(addresses, [Some(1), Some(2), Some(4), None]);

        let abandoned = outbox.iter().map(|message| match message {
            ToServer::Abandon(span) => *span,
            other => panic!("{other:?}"),
        });
        let mut all = Vec::from_iter(places.into_iter().flatten().chain(abandoned));
        all.sort_by_key(|span| span.address);
        assert!(all.windows(2).all(|pair| pair[0].end() == pair[1].address));
        assert_eq!(Span::between(all[0].address, all[all.len() - 1].end()), span);
    }
}
