//! Keeps the [`MoveRecord`] of an image in a note, which its clones and copies do not inherit.
//! Everything here blocks.

use super::connections::{OpenImage, refused};
use crate::engine::OpenError;
use spline_types::{MoveRecord, VolumeName};

const KEY: &str = "spline_move";

pub(super) fn read(opened: &OpenImage, volume: &VolumeName) -> Result<MoveRecord, OpenError> {
    let note = opened.image.note(KEY).map_err(|error| refused(volume.as_str(), &error))?;
    let record = note.unwrap_or_default().parse();
    record.map_err(|why| OpenError::NotFound(format!("{why} volume={volume}")))
}

pub(super) fn write(
    opened: &OpenImage,
    volume: &VolumeName,
    record: &MoveRecord,
) -> Result<(), OpenError> {
    let stored = opened.image.set_note(KEY, &record.to_string());
    stored.map_err(|error| refused(volume.as_str(), &error))
}
