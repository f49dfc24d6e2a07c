//! Determines the kind of a message, and shortens its text.
//!
//! Called by the [formatter](super::formatter). Must not know: what happens to a message.

use super::repeats::MessageKind;
use std::fmt::{self, Debug, Write};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use tracing::field::{Field, Visit};
use tracing::{Event, Level};

/// Fields that name what a message concerns: with another volume, it is another kind of message.
/// The text of other fields counts too, but without numbers, because these change with time and not
/// with the problem.
const NAMES: [&str; 19] = [
    "volume",
    "name",
    "copyset",
    "group",
    "chunkserver",
    "id",
    "peer",
    "to",
    "from",
    "gateway",
    "address",
    "listen",
    "path",
    "file",
    "socket",
    "device",
    "queue",
    "operator",
    "fault",
];
/// The field of failed requests. A thousand requests may fail at once for the same reason.
const FAULT: &str = "fault";
/// How many messages of a kind are written before others are only counted: enough to see how they
/// differ.
const FEW: u32 = 4;
/// Longest stored text of a message, bytes.
const WORDS_BYTES_MAX: usize = 400;

/// The kind of an event: its place in the source, what it concerns, and its text without numbers.
/// The meaning of a library's fields is unknown, so all their numbers are ignored: a library may
/// fail to reach a hundred groups of three peers each.
pub(super) fn kind(event: &Event<'_>) -> MessageKind {
    let metadata = event.metadata();
    let mut hasher = DefaultHasher::new();
    metadata.callsite().hash(&mut hasher);
    let site = hasher.finish();
    let own = metadata.target().starts_with("spline");
    let mut about = Subject { hasher, few: FEW, own, error: *metadata.level() == Level::ERROR };
    event.record(&mut about);
    MessageKind { site, whole: about.hasher.finish(), few: about.few, error: about.error }
}

/// The text of an event in one line, which may be cut.
pub(super) fn words(event: &Event<'_>) -> String {
    let mut words = ShortText(format!("{}:", event.metadata().target()));
    event.record(&mut words);
    if words.0.len() > WORDS_BYTES_MAX {
        words.0.truncate(words.0.floor_char_boundary(WORDS_BYTES_MAX));
        words.0.push('…');
    }
    words.0
}

struct Subject {
    hasher: DefaultHasher,
    few: u32,
    own: bool,
    error: bool,
}

impl Visit for Subject {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let name = field.name();
        field.index().hash(&mut self.hasher);
        // Each damaged chunk must be found in the log. If a thousand chunks wait, one message is
        // enough.
        let names = NAMES.contains(&name) || (self.error && name == "chunk");
        if !(self.own && names) {
            let _ = write!(NumberFilter { hasher: &mut self.hasher, skips: false }, "{value:?}");
            return;
        }
        if name == FAULT {
            self.few = 1;
        }
        let value = format!("{value:?}");
        match value.parse::<SocketAddr>() {
            // A peer uses another port for each connection.
            Ok(address) if name == "peer" => address.ip().hash(&mut self.hasher),
            _ => value.hash(&mut self.hasher),
        }
    }
}

/// Writes text without its numbers, and without the rest of a word after a digit.
struct NumberFilter<'a> {
    hasher: &'a mut DefaultHasher,
    skips: bool,
}

impl Write for NumberFilter<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for byte in text.bytes() {
            self.skips = byte.is_ascii_digit() || (self.skips && byte.is_ascii_alphanumeric());
            if !self.skips {
                self.hasher.write_u8(byte);
            }
        }
        Ok(())
    }
}

struct ShortText(String);

impl Visit for ShortText {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let _ = match field.name() {
            "message" => write!(self.0, " {value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
    }
}
