//! All decoders of data-plane messages: they return a value or an error, and the value encodes to
//! the same value.
#![no_main]

use libfuzzer_sys::fuzz_target;
use spline_types::Level;
use spline_wire::{chunk_messages, frame};

fuzz_target!(|bytes: &[u8]| {
    if let Some(head) = bytes.first_chunk::<{ frame::HEADER_BYTES }>() {
        for version in [0, 1, 2] {
            let _ = frame::Head::parse(head, version);
        }
        let _ = frame::Head::verify(head, &bytes[frame::HEADER_BYTES..]);
    }
    if let Ok((command, _)) = chunk_messages::decode_request_with(bytes) {
        assert_eq!(
            chunk_messages::decode_request(&chunk_messages::encode_request(&command, Level::NAMED))
                .expect("own bytes decode"),
            command
        );
    }
    if let Ok(reply) = chunk_messages::Reply::decode(bytes) {
        let again =
            chunk_messages::Reply::decode(&reply.encode(Level::NAMED)).expect("own bytes decode");
        assert_eq!(format!("{again:?}"), format!("{reply:?}"));
    }
    if let Ok(extents) = chunk_messages::decode_extents(bytes) {
        assert_eq!(
            chunk_messages::decode_extents(&chunk_messages::encode_extents(&extents))
                .expect("own bytes decode"),
            extents
        );
    }
});
