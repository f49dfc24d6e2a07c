//! The options of a known client, until it has chosen an export.
//!
//! Called by `session`. Each export has a nebd of its own, so an option that names one goes over a
//! new connection, after what the client has agreed on so far. Invariants: unknown options never
//! reach a nebd, and an export that is not granted looks like one that does not exist. Must not
//! know: requests.

use crate::access::Right;
use crate::nebd_connection::Nebd;
use crate::protocol::*;
use crate::rights::Rights;
use crate::tls::Client;
use crate::{exports, read_only};
use anyhow::{Context, ensure};
use spline_export::nbd::*;
use spline_process::unix_listener::is_listened_on;
use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// Zeros after the answer to EXPORT_NAME.
const PADDING: [u8; 124] = [0; 124];
/// Characters of a refused name that the journal shows: as many as a volume's name may have.
const SHOWN_CHARS_MAX: usize = 255;
/// Refused exports of one connection that the journal shows. A client that tries names must not
/// fill it.
const REFUSALS_LOGGED: u8 = 4;
/// Asking all nebds about extended headers may take the time that is left, divided by this. One
/// that hangs must not use it up.
const PROBE_DIVISOR: u32 = 4;

/// The export that a client has chosen.
pub(crate) struct ChosenExport {
    pub(crate) volume: String,
    pub(crate) right: Right,
    pub(crate) style: Style,
    /// A connection that takes requests.
    pub(crate) nebd: UnixStream,
}

struct Options<'a> {
    rights: &'a mut Rights,
    exports: BTreeMap<String, PathBuf>,
    deadline: Instant,
    style: Style,
    /// The last SET_META_CONTEXT, if it was accepted.
    contexts: Option<OptionRequest>,
    chosen: Option<ChosenExport>,
    refusals: u8,
}

/// Answers options until the client chooses an export, or leaves. Only the deadline limits their
/// number: a client that lists exports sends several for each.
pub(crate) fn negotiate(
    client: &mut Client,
    rights: &mut Rights,
    runtime_dir: &Path,
) -> anyhow::Result<Option<ChosenExport>> {
    let stream = &mut client.stream;
    let exports = exports::find(runtime_dir)?;
    let deadline = stream.sock.deadline;
    let mut options = Options {
        rights,
        exports,
        deadline,
        style: Style::Simple,
        contexts: None,
        chosen: None,
        refusals: 0,
    };

    while options.chosen.is_none() {
        let ask = OptionRequest::read(stream)?;
        match ask.option {
            OPT_ABORT => {
                // A client need not wait for the answer.
                let _ = ask.answer(stream, &[Reply::ACK]);
                break;
            }
            OPT_EXPORT_NAME => {
                stream.write_all(&options.export_name(&ask.data)?)?;
                stream.write_all(if client.no_zeroes { &[] } else { &PADDING })?;
            }
            _ => ask.answer(stream, &options.answer(&ask)?)?,
        }
    }
    Ok(options.chosen)
}

impl Options<'_> {
    fn answer(&mut self, ask: &OptionRequest) -> anyhow::Result<Vec<Reply>> {
        Ok(match ask.option {
            OPT_STARTTLS => refusal(REP_ERR_INVALID, "TLS is in use already"),
            OPT_LIST | OPT_STRUCTURED_REPLY | OPT_EXTENDED_HEADERS if !ask.data.is_empty() => {
                refusal(REP_ERR_INVALID, "option takes no data")
            }
            OPT_LIST => {
                let entries = self.visible()?.map(|(volume, _)| Reply {
                    kind: REP_SERVER,
                    data: prefixed(volume.as_bytes()),
                });
                entries.chain([Reply::ACK]).collect()
            }
            OPT_STRUCTURED_REPLY if self.style == Style::Extended => {
                refusal(REP_ERR_EXT_HEADER_REQD, "extended headers are negotiated already")
            }
            OPT_STRUCTURED_REPLY => self.agree(Style::Structured),
            OPT_EXTENDED_HEADERS if self.all_know_extended_headers()? => {
                self.agree(Style::Extended)
            }
            OPT_SET_META_CONTEXT => {
                self.contexts = None;
                let replies = self.about_export(ask)?;
                self.contexts = is_accepted(&replies).then(|| ask.clone());
                replies
            }
            OPT_INFO | OPT_GO | OPT_LIST_META_CONTEXT => self.about_export(ask)?,
            _ => refusal(REP_ERR_UNSUP, "option is not supported"),
        })
    }

    fn agree(&mut self, style: Style) -> Vec<Reply> {
        self.style = style;
        vec![Reply::ACK]
    }

    /// The exports that are granted and served.
    fn visible(&mut self) -> anyhow::Result<impl Iterator<Item = (&String, &PathBuf)>> {
        let grant = self.rights.now()?;
        let granted = self.exports.iter().filter(move |(volume, _)| grant.right(volume).is_some());
        Ok(granted.filter(|(_, socket)| is_listened_on(socket).unwrap_or(false)))
    }

    /// A client asks for them before it names its export, and a nebd of an earlier release may run
    /// for years. "No" is always safe.
    fn all_know_extended_headers(&mut self) -> anyhow::Result<bool> {
        let now = Instant::now();
        let deadline = now + self.deadline.saturating_duration_since(now) / PROBE_DIVISOR;
        Ok(self.visible()?.all(|(_, socket)| {
            Nebd::open(socket, Style::Extended, deadline).map(Nebd::leave).is_ok()
        }))
    }

    /// Returns size and flags. This option has no error reply.
    fn export_name(&mut self, name: &[u8]) -> anyhow::Result<[u8; 10]> {
        ensure!(
            self.style != Style::Extended,
            "extended headers need NBD_OPT_GO, not NBD_OPT_EXPORT_NAME"
        );
        let go = OptionRequest {
            option: OPT_GO,
            data: [&prefixed(name)[..], &0u16.to_be_bytes()].concat(),
        };
        let found = self.about_export(&go)?.iter_mut().find_map(Reply::size_and_flags).copied();
        found.filter(|_| self.chosen.is_some()).context("it asks for an unknown export")
    }

    /// The one place where an export's name meets the client's rights.
    fn about_export(&mut self, ask: &OptionRequest) -> anyhow::Result<Vec<Reply>> {
        let Some(volume) = ask.export() else {
            return Ok(refusal(REP_ERR_INVALID, "option data is malformed"));
        };
        let right = self.rights.now()?.right(volume).context("the access file does not grant it");
        Ok(right.and_then(|right| self.pass_on(ask, volume, right)).unwrap_or_else(|error| {
            let asked: String = volume.chars().take(SHOWN_CHARS_MAX).collect();
            self.refusals = self.refusals.saturating_add(1);
            if self.refusals <= REFUSALS_LOGGED {
                tracing::warn!(volume = ?asked, "export is refused: {error:#}");
            }
            refusal(REP_ERR_UNKNOWN, "unknown export")
        }))
    }

    fn pass_on(
        &mut self,
        ask: &OptionRequest,
        volume: &str,
        right: Right,
    ) -> anyhow::Result<Vec<Reply>> {
        let socket = self
            .exports
            .get(volume)
            .context("it is not exported here, see `spline export start`")?;
        let mut nebd = Nebd::open(socket, self.style, self.deadline)
            .with_context(|| format!("nebd at {socket:?}"))?;
        if let Some(contexts) =
            self.contexts.as_ref().filter(|contexts| contexts.export() == Some(volume))
        {
            nebd.agree(contexts)?;
        }

        let mut replies = nebd.ask(ask)?;
        if right == Right::Read {
            for [.., high, low] in replies.iter_mut().filter_map(Reply::size_and_flags) {
                [*high, *low] = read_only::flags(u16::from_be_bytes([*high, *low])).to_be_bytes();
            }
        }

        if ask.option == OPT_GO && is_accepted(&replies) {
            self.chosen = Some(ChosenExport {
                volume: volume.to_owned(),
                right,
                style: self.style,
                nebd: nebd.into_socket(),
            });
        } else {
            nebd.leave();
        }
        Ok(replies)
    }
}
