//! The header of a member of a tar archive, and its fields. Pure.

pub(super) const BLOCK_BYTES: usize = 512;

/// Whether it begins with a header of tar, in any of its formats.
pub(super) fn is_tar(head: &[u8]) -> bool {
    head.get(..BLOCK_BYTES).is_some_and(|header| {
        let sum = header[..148]
            .iter()
            .chain(&[b' '; 8])
            .chain(&header[156..])
            .map(|byte| u64::from(*byte))
            .sum();
        number(&header[148..156]) == Some(sum)
    })
}

/// A field of tar: octal, or binary after a first byte of 128.
pub(super) fn number(field: &[u8]) -> Option<u64> {
    match field {
        [0x80, binary @ ..] => {
            binary.iter().try_fold(0u64, |sum, byte| Some(sum.checked_mul(256)? | u64::from(*byte)))
        }
        octal => u64::from_str_radix(text(octal).trim(), 8).ok(),
    }
}

pub(super) fn text(field: &[u8]) -> String {
    String::from_utf8_lossy(field.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}
