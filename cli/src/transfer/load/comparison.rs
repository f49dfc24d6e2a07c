//! Whether a snapshot is what loading a source would make. Changes nothing.

use super::diff_precheck::catch_up;
use super::volume_size;
use crate::transfer::Format;
use crate::transfer::piece::Piece;
use crate::transfer::snapshot_image::{Image, first_difference};
use crate::transfer::source::Source;
use spline_client::SnapshotReader;

/// Compares size and content. Of a diff whose first snapshot, the `base`, is gone, only what its
/// records name. Where records overlap, a difference may be missed.
pub(super) async fn agrees(
    reader: &SnapshotReader,
    base: Option<&SnapshotReader>,
    source: &mut Source,
) -> anyhow::Result<bool> {
    let mut doubted = Vec::new().into_iter();
    if let Some(base) = base {
        source.pad_to(base.geometry().size);
        let Some(missing) = catch_up(base, reader, source).await? else { return Ok(false) };
        doubted = missing.into_iter();
    }

    let image = Image::of(reader).await?;
    let is_whole = source.from.is_none();
    // A byte that differs, unless a later record covers it.
    let mut suspect = None;
    let mut reached = 0;
    while let Some(piece) = match doubted.next() {
        None => source.next().await?,
        piece => piece,
    } {
        suspect = suspect.filter(|offset| !piece.range.contains(offset));
        if suspect.is_none() {
            suspect = first_difference(&image, &piece).await?;
        }
        if suspect.is_none() && is_whole {
            suspect = first_difference(&image, &Piece::zeros(reached..piece.range.start)).await?;
        }
        if suspect.is_some() && source.format == Format::Raw {
            return Ok(false);
        }
        reached = reached.max(piece.range.end);
    }

    let size = volume_size(source.size(), reader.geometry().block_size).0;
    Ok(match is_whole {
        _ if suspect.is_some() => false,
        true => {
            size == image.size()
                && first_difference(&image, &Piece::zeros(reached..size)).await?.is_none()
        }
        false => size <= image.size(),
    })
}
