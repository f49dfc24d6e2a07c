//! The notes with an image by which the two gateways of a migration agree on a takeover.
//!
//! Format of the request, the note `spline_takeover`, version 1:
//! `1 epoch=7 client=192.0.2.8:0/1279049749`, the source's session and the destination's client. A
//! source ignores what it does not understand, and is blocklisted then. The note
//! `spline_hands_over` is the last session whose gateway understands it, version 1: `1 epoch=7`.
//!
//! Everything here blocks.

use super::connections::OpenImage;
use spline_rbd::RbdError;
use spline_types::Epoch;

/// The key of the note.
pub(super) const KEY: &str = "spline_takeover";

/// The key of the note by which a source tells that it understands requests.
const OFFER_KEY: &str = "spline_hands_over";

pub(super) fn request(epoch: Epoch, client: &str) -> String {
    format!("1 epoch={epoch} client={client}")
}

fn offered_epoch(note: &str) -> Option<Epoch> {
    note.strip_prefix("1 epoch=")?.parse().ok().map(Epoch::new)
}

/// Whether the gateway of a session hands the image over. The note is written before the record, so
/// it may be ahead.
pub(super) fn is_offered(opened: &OpenImage, epoch: Epoch) -> Result<bool, RbdError> {
    Ok(opened.image.note(OFFER_KEY)?.and_then(|note| offered_epoch(&note)) >= Some(epoch))
}

/// Tells destinations that this session hands the image over.
pub(super) fn offer(opened: &OpenImage, epoch: Epoch) -> Result<(), RbdError> {
    opened.image.set_note(OFFER_KEY, &format!("1 epoch={epoch}"))
}

/// Whether a destination asks the session `epoch` for the image. The request of one that has died
/// or given up does not count.
pub(super) fn is_asked(opened: &OpenImage, epoch: Epoch) -> Result<bool, RbdError> {
    let Some(note) = opened.image.note(KEY)? else { return Ok(false) };
    Ok(opened.image.watchers()?.iter().any(|watcher| note == request(epoch, &watcher.address)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_notes() {
        assert_eq!(offered_epoch("1 epoch=7"), Some(Epoch::new(7)));
        assert_eq!(offered_epoch("2 epoch=7"), None);
        assert_eq!(request(Epoch::new(7), "192.0.2.8:0/12"), "1 epoch=7 client=192.0.2.8:0/12");
    }
}
