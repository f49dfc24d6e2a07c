//! Translates faults into virtio-blk statuses (virtio 1.2, 5.2.6). No other code chooses a status.

use spline_types::Fault;
use virtio_bindings::virtio_blk::{VIRTIO_BLK_S_IOERR, VIRTIO_BLK_S_OK, VIRTIO_BLK_S_UNSUPP};

/// The status byte of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum BlkStatus {
    /// Done.
    Ok = VIRTIO_BLK_S_OK as u8,
    /// Failed.
    IoError = VIRTIO_BLK_S_IOERR as u8,
    /// The device has no such operation.
    Unsupported = VIRTIO_BLK_S_UNSUPP as u8,
}

/// The status that a guest gets for a fault.
pub const fn blk_status(fault: Fault) -> BlkStatus {
    match fault {
        Fault::Unsupported => BlkStatus::Unsupported,
        Fault::Invalid(_)
        | Fault::ReadOnly
        | Fault::NoSpace
        | Fault::Fenced
        | Fault::Corrupt
        | Fault::Unavailable(_)
        | Fault::Internal => BlkStatus::IoError,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_types::{Invalid, Unavailable};

    #[test]
    fn only_unsupported_is_told_as_such() {
        let errors = [
            Fault::Invalid(Invalid::PastEnd),
            Fault::ReadOnly,
            Fault::NoSpace,
            Fault::Fenced,
            Fault::Corrupt,
            Fault::Unavailable(Unavailable::Overloaded),
            Fault::Internal,
        ];
        assert!(errors.iter().all(|fault| blk_status(*fault) == BlkStatus::IoError));
        assert_eq!(blk_status(Fault::Unsupported), BlkStatus::Unsupported);
        assert_eq!(
            [BlkStatus::Ok as u8, BlkStatus::IoError as u8, BlkStatus::Unsupported as u8],
            [0, 1, 2]
        );
    }
}
