//! The handshake: the option phase of "fixed newstyle" NBD, as a state machine over bytes
//! (proto.md, "Fixed newstyle negotiation").
//!
//! Called by `connection` with the bytes that have come. Must not know: sockets, time (the
//! connection has a deadline), requests. `bounded`: at most [`OPTION_DATA_MAX`] bytes of an option
//! are kept. Longer options are skipped and refused; known options longer than [`DRAIN_MAX`] end
//! the connection. `guest_cannot_crash_us`: names must be UTF-8 without NUL, and lengths are
//! checked before use.

use crate::backend::export_info::Export;
use crate::frontend::nbd::transmission::{Negotiated, Style};
use crate::frontend::stream::send_queue::SendQueue;
use spline_export::nbd::*;
use spline_types::limits::{CHUNK_BLOCK_BYTES, REQUEST_BYTES_MAX};

/// Longest option data that is parsed, bytes: the longest name, and the lists that may follow it.
pub(crate) const OPTION_DATA_MAX: usize = STRING_BYTES_MAX + 1024;
/// Longest data of a known option that is skipped, bytes, so that the client gets an error reply.
/// Unknown options may have any length, because their content is not known. Skipping them takes no
/// memory, and the handshake has a deadline.
pub(crate) const DRAIN_MAX: u32 = 64 << 10;
/// Most options of one handshake. No client needs more, and each one causes a reply.
pub(crate) const OPTIONS_MAX: u32 = 256;

/// The result of the bytes so far.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// More bytes are needed.
    NeedMore,
    /// The handshake is over; requests follow.
    Enter(Negotiated),
    /// The client ended the handshake, and has its last reply.
    Abort,
    /// The client broke the protocol and must be disconnected.
    Violation(Violation),
}

/// Why a client is disconnected during the handshake.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    /// Unknown client flags.
    #[error("unknown client flags: flags={0:#x}")]
    ClientFlags(u32),
    /// Bytes that are not an option.
    #[error("not an option: magic={0:#x}")]
    OptionMagic(u64),
    /// An option other than EXPORT_NAME from a client that does not know fixed newstyle.
    #[error("option without fixed newstyle: option={0}")]
    NotFixed(u32),
    /// A known option that is longer than its data can be.
    #[error("option too long: bytes={0} limit={DRAIN_MAX}")]
    TooLong(u32),
    /// More than [`OPTIONS_MAX`] options.
    #[error("too many options: limit={OPTIONS_MAX}")]
    TooMany,
    /// EXPORT_NAME for an unknown export. This option has no error reply.
    #[error("export name is not served here")]
    UnknownExport,
    /// EXPORT_NAME from a client with extended headers, which must use GO.
    #[error("extended headers need NBD_OPT_GO, not NBD_OPT_EXPORT_NAME")]
    ExtendedWithoutGo,
}

#[derive(Debug)]
enum State {
    ClientFlags,
    Option,
    Drain { option: u32, left: u32 },
}

/// The state machine of one connection's handshake.
#[derive(Debug)]
pub(crate) struct Handshake {
    state: State,
    fixed: bool,
    no_zeroes: bool,
    style: Style,
    /// The export name for which the client last selected base:allocation.
    allocation_for: Option<String>,
    options: u32,
}

impl Handshake {
    /// Starts a handshake by queueing the server's greeting.
    pub(crate) fn start(out: &mut SendQueue) -> Self {
        out.push(&INIT_MAGIC.to_be_bytes());
        out.push(&OPTION_MAGIC.to_be_bytes());
        out.push(&(FLAG_FIXED_NEWSTYLE | FLAG_NO_ZEROES).to_be_bytes());
        Self {
            state: State::ClientFlags,
            fixed: false,
            no_zeroes: false,
            style: Style::Simple,
            allocation_for: None,
            options: 0,
        }
    }

    /// Parses `input` and queues replies. Returns how many bytes it used, and the result.
    pub(crate) fn advance(
        &mut self,
        input: &[u8],
        export: &Export,
        out: &mut SendQueue,
    ) -> (usize, Step) {
        let mut used = 0;
        loop {
            let (taken, step) = match self.state {
                State::ClientFlags => self.client_flags(&input[used..]),
                State::Option => self.option(&input[used..], export, out),
                State::Drain { option, left } => self.drain(&input[used..], option, left, out),
            };
            used += taken;
            match step {
                Some(step) => return (used, step),
                None if taken == 0 => return (used, Step::NeedMore),
                None => {}
            }
        }
    }

    fn client_flags(&mut self, input: &[u8]) -> (usize, Option<Step>) {
        let Some(flags) = input.first_chunk().map(|bytes| u32::from_be_bytes(*bytes)) else {
            return (0, None);
        };
        if flags & !(FLAG_C_FIXED_NEWSTYLE | FLAG_C_NO_ZEROES) != 0 {
            return (4, Some(Step::Violation(Violation::ClientFlags(flags))));
        }
        self.fixed = flags & FLAG_C_FIXED_NEWSTYLE != 0;
        self.no_zeroes = flags & FLAG_C_NO_ZEROES != 0;
        self.state = State::Option;
        (4, None)
    }

    fn drain(
        &mut self,
        input: &[u8],
        option: u32,
        left: u32,
        out: &mut SendQueue,
    ) -> (usize, Option<Step>) {
        let taken = input.len().min(left as usize);
        let left = left - taken as u32;
        if left > 0 {
            self.state = State::Drain { option, left };
            return (taken, if taken == 0 { None } else { Some(Step::NeedMore) });
        }
        if is_known(option) {
            refuse(out, option, REP_ERR_TOO_BIG, "option is too long")
        } else {
            // "Too big" would suggest that a shorter option of this kind is supported.
            refuse_unknown(out, option)
        }
        self.state = State::Option;
        (taken, None)
    }

    fn option(
        &mut self,
        input: &[u8],
        export: &Export,
        out: &mut SendQueue,
    ) -> (usize, Option<Step>) {
        let Some(head) = input.first_chunk::<OPTION_BYTES>() else { return (0, None) };
        let violation = |violation| (OPTION_BYTES, Some(Step::Violation(violation)));
        let mut fields = Fields(head);
        let (Some(magic), Some(option), Some(length)) = (fields.u64(), fields.u32(), fields.u32())
        else {
            return (0, None);
        };

        if magic != OPTION_MAGIC {
            return violation(Violation::OptionMagic(magic));
        }
        if !self.fixed && option != OPT_EXPORT_NAME {
            return violation(Violation::NotFixed(option));
        }
        if length as usize > OPTION_DATA_MAX {
            if option == OPT_EXPORT_NAME {
                return violation(Violation::UnknownExport);
            }
            if length > DRAIN_MAX && is_known(option) {
                return violation(Violation::TooLong(length));
            }
        }
        if length as usize <= OPTION_DATA_MAX && input.len() < OPTION_BYTES + length as usize {
            return (0, None);
        }

        self.options += 1;
        if self.options > OPTIONS_MAX {
            return violation(Violation::TooMany);
        }
        if option == OPT_SET_META_CONTEXT {
            // Each SET_META_CONTEXT replaces the previous selection, even if it fails.
            self.allocation_for = None;
        }
        if length as usize > OPTION_DATA_MAX {
            self.state = State::Drain { option, left: length };
            return (OPTION_BYTES, None);
        }

        let end = OPTION_BYTES + length as usize;
        (end, self.answer(option, &input[OPTION_BYTES..end], export, out))
    }

    fn answer(
        &mut self,
        option: u32,
        data: &[u8],
        export: &Export,
        out: &mut SendQueue,
    ) -> Option<Step> {
        match option {
            OPT_EXPORT_NAME => return Some(self.export_name(data, export, out)),
            OPT_ABORT => {
                reply(out, option, REP_ACK, &[]);
                return Some(Step::Abort);
            }
            OPT_LIST if data.is_empty() => {
                reply(
                    out,
                    option,
                    REP_SERVER,
                    &[&prefixed(&export.name), export.description.as_bytes()],
                );
                reply(out, option, REP_ACK, &[]);
            }
            OPT_STRUCTURED_REPLY if data.is_empty() && self.style == Style::Extended => {
                refuse(
                    out,
                    option,
                    REP_ERR_EXT_HEADER_REQD,
                    "extended headers are negotiated already",
                );
            }
            OPT_STRUCTURED_REPLY | OPT_EXTENDED_HEADERS if data.is_empty() => {
                self.style = if option == OPT_EXTENDED_HEADERS {
                    Style::Extended
                } else {
                    Style::Structured
                };
                reply(out, option, REP_ACK, &[]);
            }
            OPT_LIST | OPT_STRUCTURED_REPLY | OPT_EXTENDED_HEADERS => {
                refuse(out, option, REP_ERR_INVALID, "option takes no data")
            }
            OPT_INFO | OPT_GO => return self.info(option, data, export, out),
            OPT_LIST_META_CONTEXT | OPT_SET_META_CONTEXT => {
                self.meta_context(option, data, export, out)
            }
            _ => refuse_unknown(out, option),
        }
        None
    }

    fn export_name(&self, data: &[u8], export: &Export, out: &mut SendQueue) -> Step {
        if self.style == Style::Extended {
            return Step::Violation(Violation::ExtendedWithoutGo);
        }
        let Some(name) = name(data).filter(|name| export.answers_to(name)) else {
            return Step::Violation(Violation::UnknownExport);
        };
        out.push(&export.geometry.size.to_be_bytes());
        out.push(&self.flags(export).to_be_bytes());
        if !self.no_zeroes {
            out.push(&[0; 124]);
        }
        Step::Enter(self.negotiated(name))
    }

    fn negotiated(&self, name: &str) -> Negotiated {
        Negotiated {
            style: self.style,
            allocation: self.style.has_chunks() && self.allocation_for.as_deref() == Some(name),
        }
    }

    /// Transmission flags (proto.md, "Transmission flags").
    fn flags(&self, export: &Export) -> u16 {
        let mut flags = kernel_flags(export) | FLAG_CAN_MULTI_CONN | FLAG_SEND_CACHE;
        if !export.read_only {
            flags |= FLAG_SEND_FAST_ZERO;
        }
        if self.style.has_chunks() {
            flags |= FLAG_SEND_DF;
        }
        flags
    }

    /// NBD_OPT_INFO and NBD_OPT_GO.
    fn info(
        &mut self,
        option: u32,
        data: &[u8],
        export: &Export,
        out: &mut SendQueue,
    ) -> Option<Step> {
        let Some((name, wanted)) = info_query(data) else {
            refuse(out, option, REP_ERR_INVALID, "option data is malformed");
            return None;
        };
        if !export.answers_to(name) {
            refuse(out, option, REP_ERR_UNKNOWN, "export name is not served here");
            return None;
        }

        let size = export.geometry.size.to_be_bytes();
        let flags = self.flags(export).to_be_bytes();
        reply(out, option, REP_INFO, &[&INFO_EXPORT.to_be_bytes(), &size, &flags]);
        if wanted.contains(&INFO_NAME) {
            reply(out, option, REP_INFO, &[&INFO_NAME.to_be_bytes(), export.name.as_bytes()]);
        }
        if wanted.contains(&INFO_DESCRIPTION) && !export.description.is_empty() {
            let text = export.description.as_bytes();
            reply(out, option, REP_INFO, &[&INFO_DESCRIPTION.to_be_bytes(), text]);
        }
        if wanted.contains(&INFO_BLOCK_SIZE) {
            let preferred = export.geometry.block_size.bytes().max(CHUNK_BLOCK_BYTES);
            let sizes =
                [BLOCK_BYTES_MIN, preferred, REQUEST_BYTES_MAX].map(u32::to_be_bytes).concat();
            reply(out, option, REP_INFO, &[&INFO_BLOCK_SIZE.to_be_bytes(), &sizes]);
        }

        reply(out, option, REP_ACK, &[]);
        (option == OPT_GO).then(|| Step::Enter(self.negotiated(name)))
    }

    /// NBD_OPT_LIST_META_CONTEXT and NBD_OPT_SET_META_CONTEXT.
    fn meta_context(&mut self, option: u32, data: &[u8], export: &Export, out: &mut SendQueue) {
        let set = option == OPT_SET_META_CONTEXT;
        if !self.style.has_chunks() {
            return refuse(out, option, REP_ERR_INVALID, "negotiate structured replies first");
        }
        let Some((name, queries)) = context_query(data) else {
            return refuse(out, option, REP_ERR_INVALID, "option data is malformed");
        };
        if !export.answers_to(name) {
            return refuse(out, option, REP_ERR_UNKNOWN, "export name is not served here");
        }

        let chosen = if set {
            queries.contains(&BASE_ALLOCATION)
        } else {
            queries.is_empty()
                || queries.iter().any(|query| matches!(*query, "base:" | BASE_ALLOCATION))
        };

        if chosen {
            // The id has a meaning only in an answer to SET_META_CONTEXT.
            let id = if set { ALLOCATION_CONTEXT } else { 0 };
            reply(out, option, REP_META_CONTEXT, &[&id.to_be_bytes(), BASE_ALLOCATION.as_bytes()]);
        }
        if chosen && set {
            self.allocation_for = Some(name.to_owned());
        }
        reply(out, option, REP_ACK, &[]);
    }
}

/// The id of `base:allocation` in replies.
pub(crate) const ALLOCATION_CONTEXT: u32 = 1;

/// Reads big-endian fields from the front of an option. Each is `None` if too few bytes are left.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        let (front, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(front)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (front, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*front)
    }

    fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    /// A string that follows its length.
    fn string(&mut self) -> Option<&'a str> {
        let length = self.u32()?;
        name(self.bytes(length as usize)?)
    }
}

/// A string of the protocol: UTF-8, no NUL, at most 4096 bytes.
fn name(bytes: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(bytes).ok()?;
    (bytes.len() <= STRING_BYTES_MAX && !bytes.contains(&0)).then_some(text)
}

/// The export name and the requested information of INFO and GO.
fn info_query(data: &[u8]) -> Option<(&str, Vec<u16>)> {
    let mut fields = Fields(data);
    let name = fields.string()?;
    let count = fields.u16()?;
    let wanted = (0..count).map(|_| fields.u16()).collect::<Option<Vec<_>>>()?;
    fields.0.is_empty().then_some((name, wanted))
}

/// The export name and the queries of LIST_META_CONTEXT and SET_META_CONTEXT.
fn context_query(data: &[u8]) -> Option<(&str, Vec<&str>)> {
    let mut fields = Fields(data);
    let name = fields.string()?;
    let count = fields.u32()?;
    let queries = (0..count).map(|_| fields.string()).collect::<Option<Vec<_>>>()?;
    fields.0.is_empty().then_some((name, queries))
}

fn prefixed(text: &str) -> Vec<u8> {
    // The config allows at most 256 bytes for it.
    let mut bytes = (text.len() as u32).to_be_bytes().to_vec();
    bytes.extend_from_slice(text.as_bytes());
    bytes
}

fn reply(out: &mut SendQueue, option: u32, kind: u32, data: &[&[u8]]) {
    let length: usize = data.iter().map(|part| part.len()).sum();
    out.push(&OPTION_REPLY_MAGIC.to_be_bytes());
    out.push(&option.to_be_bytes());
    out.push(&kind.to_be_bytes());
    out.push(&(length as u32).to_be_bytes());
    data.iter().for_each(|part| out.push(part));
}

/// Whether [`Handshake`] handles the option.
fn is_known(option: u32) -> bool {
    matches!(
        option,
        OPT_EXPORT_NAME
            | OPT_ABORT
            | OPT_LIST
            | OPT_INFO
            | OPT_GO
            | OPT_STRUCTURED_REPLY
            | OPT_LIST_META_CONTEXT
            | OPT_SET_META_CONTEXT
            | OPT_EXTENDED_HEADERS
    )
}

fn refuse_unknown(out: &mut SendQueue, option: u32) {
    refuse(out, option, REP_ERR_UNSUP, "option is not supported");
}

fn refuse(out: &mut SendQueue, option: u32, error: u32, text: &str) {
    reply(out, option, error, &[text.as_bytes()]);
}

/// The transmission flags that Linux knows as a client.
pub(crate) fn kernel_flags(export: &Export) -> u16 {
    let mut flags = FLAG_HAS_FLAGS | FLAG_SEND_FLUSH | FLAG_SEND_FUA;
    flags |=
        if export.read_only { FLAG_READ_ONLY } else { FLAG_SEND_TRIM | FLAG_SEND_WRITE_ZEROES };
    if export.traits.rotational {
        flags |= FLAG_ROTATIONAL;
    }
    flags
}

#[cfg(test)]
mod tests;
