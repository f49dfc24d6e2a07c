//! The formatter of all logs. It writes new messages, and limits those that repeat.
//!
//! Called by tracing for each event that passes the filter, and by [`crate::readiness`] when a
//! process is ready and when it ends. Nothing is formatted or written while the lock is held. Must
//! not know: what is logged.

use super::message_kind;
use super::repeats::{EndedRepeats, MINUTE, Repeats, Verdict};
use spline_types::lock::Mutex;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Stack of the thread that waits for messages to stop. nebd should use only a few MiB of memory.
const STACK_BYTES: usize = 256 << 10;

/// Formats messages with `inner`, unless they are held back as repetitions.
pub(super) struct LimitedFormatter<F> {
    inner: F,
    json: bool,
    limiter: Arc<Limiter>,
}

/// Recent messages, and the thread that waits for them to stop.
#[derive(Default)]
pub(super) struct Limiter {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    repeats: Repeats<(Level, String)>,
    may_watch: bool,
    is_watched: bool,
}

impl<F> LimitedFormatter<F> {
    pub(super) fn new(inner: F, json: bool, limiter: Arc<Limiter>) -> Self {
        Self { inner, json, limiter }
    }
}

impl<S, N, F> FormatEvent<S, N> for LimitedFormatter<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let metadata = event.metadata();
        // The filter lets messages below INFO pass only if somebody searches for something, so
        // write all of them. This module's own messages do not repeat.
        if *metadata.level() > Level::INFO || metadata.target() == module_path!() {
            return self.inner.format_event(context, writer, event);
        }
        let (field, value) = match self.limiter.judge(event) {
            Verdict::Hold { .. } => return Ok(()),
            Verdict::Write { held: 0, last_of_few: false } => {
                return self.inner.format_event(context, writer, event);
            }
            Verdict::Write { held: 0, .. } => {
                ("further", "\"counted, one a minute is written\"".to_owned())
            }
            Verdict::Write { held, .. } => ("repeated", held.to_string()),
        };
        let mut line = String::new();
        self.inner.format_event(context, Writer::new(&mut line), event)?;
        let line = line.trim_end();
        match line.strip_suffix('}').filter(|_| self.json) {
            Some(object) => writeln!(writer, "{object},\"{field}\":{value}}}"),
            None => writeln!(writer, "{line} {field}={value}"),
        }
    }
}

impl Limiter {
    fn judge(self: &Arc<Self>, event: &Event<'_>) -> Verdict {
        let kind = message_kind::kind(event);
        let verdict = self.state.lock().repeats.judge(kind, Instant::now());
        if verdict == (Verdict::Hold { first: true }) {
            let words = (*event.metadata().level(), message_kind::words(event));
            self.state.lock().repeats.keep(kind, words);
            self.watch();
        }
        verdict
    }

    /// Lets the limiter start a thread while it holds messages back. Not earlier: nebd confines its
    /// first thread, and only threads that start later inherit that.
    pub(super) fn allow_thread(self: &Arc<Self>) {
        self.state.lock().may_watch = true;
        self.watch();
    }

    /// Starts the thread that reports when messages have stopped, if any are held back. It ends
    /// when none are, so a quiet process has no such thread.
    fn watch(self: &Arc<Self>) {
        let mut state = self.state.lock();
        if !state.may_watch || state.is_watched || state.repeats.next_look().is_none() {
            return;
        }
        let limiter = Arc::clone(self);
        let thread = std::thread::Builder::new().name("repeats".into()).stack_size(STACK_BYTES);
        // If there is no thread, the next message of the kind reports how many were held back. The
        // next message that is held back tries to start a thread again.
        state.is_watched = thread.spawn(move || while limiter.wait() {}).is_ok();
    }

    /// Waits until messages may have stopped, and reports them. Returns false if none are held back
    /// any more.
    fn wait(&self) -> bool {
        let next = {
            let mut state = self.state.lock();
            let next = state.repeats.next_look();
            state.is_watched = next.is_some();
            next
        };
        let Some(next) = next else { return false };
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
        self.tell(MINUTE);
        true
    }

    /// Reports the messages that were held back and have not occurred for `pause`.
    pub(super) fn tell(&self, pause: Duration) {
        let stopped = self.state.lock().repeats.stopped(pause, Instant::now());
        for EndedRepeats { words: (level, what), held: repeated, ago } in stopped {
            let last_seconds_ago = ago.as_secs();
            match level {
                Level::INFO => {
                    tracing::info!(what, repeated, last_seconds_ago, "repeated message has stopped")
                }
                // Not an error, because nobody must act on a problem that has stopped.
                _ => {
                    tracing::warn!(what, repeated, last_seconds_ago, "repeated message has stopped")
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
