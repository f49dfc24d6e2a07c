//! A terminal that is used as a whole screen, with single keys. It is put back as it was on every
//! way out but SIGKILL.
//!
//! Called by `spline top`. Must not know what is shown.

use crate::ui::output;
use rustix::termios::{self, LocalModes, OptionalActions, SpecialCodeIndex, Termios};
use std::io::{self, IsTerminal, Read};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

/// Second screen, no cursor, no wrapping of long lines; and back.
const ENTER: &[u8] = b"\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &[u8] = b"\x1b[?7h\x1b[?25h\x1b[?1049l";
/// Ctrl-Z. It arrives as a key, so that the terminal can be put back before the process stops.
const SUSPEND: u8 = 0x1a;

/// The size of the screen in characters.
#[derive(Clone, Copy, Debug)]
pub(super) struct Size {
    pub(super) rows: u16,
    pub(super) columns: u16,
}

pub(super) enum Event {
    Key(u8),
    /// The screen has a new size, or was lent to the shell.
    Redraw,
    /// A signal asks the process to end, or the terminal is gone.
    End,
}

pub(super) struct Terminal {
    before: Termios,
    keys: mpsc::Receiver<u8>,
    resized: Signal,
    ends: [Signal; 4],
}

impl Terminal {
    /// Whether input and output are a terminal that can move its cursor.
    pub(super) fn is_there() -> bool {
        let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
        io::stdin().is_terminal() && io::stdout().is_terminal() && !is_dumb
    }

    pub(super) fn open() -> anyhow::Result<Self> {
        let before = termios::tcgetattr(io::stdin())?;
        let on = |number| signal(SignalKind::from_raw(number));
        let ends = [on(libc::SIGINT)?, on(libc::SIGTERM)?, on(libc::SIGHUP)?, on(libc::SIGQUIT)?];
        let (pressed, keys) = mpsc::channel(1);
        let terminal = Self { before, keys, resized: on(libc::SIGWINCH)?, ends };
        terminal.enter()?;

        // A thread, because making the input non-blocking would do that to the shell's too.
        std::thread::Builder::new().name("keys".into()).spawn(move || {
            io::stdin()
                .lock()
                .bytes()
                .map_while(Result::ok)
                .try_for_each(|key| pressed.blocking_send(key))
        })?;
        Ok(terminal)
    }

    /// The present size; 80 by 24 for a terminal that does not tell it, such as a serial line.
    pub(super) fn size() -> Size {
        match termios::tcgetwinsize(io::stdout()).map_or((0, 0), |size| (size.ws_row, size.ws_col))
        {
            (0, _) | (_, 0) => Size { rows: 24, columns: 80 },
            (rows, columns) => Size { rows, columns },
        }
    }

    /// Replaces the screen by one line for each of its rows.
    pub(super) fn draw(&self, lines: &[String]) -> anyhow::Result<()> {
        let text: String =
            (1..).zip(lines).map(|(row, line)| format!("\x1b[{row}H\x1b[K{line}")).collect();
        output::write(text.as_bytes())
    }

    /// Waits for the next event. May be dropped and called again.
    pub(super) async fn next(&mut self) -> anyhow::Result<Event> {
        let ended = std::future::poll_fn(|cx| {
            let mut polled = self.ends.iter_mut().map(|signal| signal.poll_recv(cx));
            polled.find(|poll| poll.is_ready()).unwrap_or(std::task::Poll::Pending)
        });
        let event = tokio::select! {
            _ = ended => Event::End,
            _ = self.resized.recv() => Event::Redraw,
            key = self.keys.recv() => key.map_or(Event::End, Event::Key),
        };
        let Event::Key(SUSPEND) = event else { return Ok(event) };
        self.leave();
        rustix::process::kill_current_process_group(rustix::process::Signal::TSTP)?;
        self.enter()?;
        Ok(Event::Redraw)
    }

    fn enter(&self) -> anyhow::Result<()> {
        let mut modes = self.before.clone();
        modes.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
        modes.special_codes[SpecialCodeIndex::VMIN] = 1;
        modes.special_codes[SpecialCodeIndex::VTIME] = 0;
        modes.special_codes[SpecialCodeIndex::VSUSP] = libc::_POSIX_VDISABLE;
        set(&modes)?;
        output::write(ENTER)
    }

    fn leave(&self) {
        // These fail only if the terminal is gone.
        let _ = output::write(LEAVE);
        let _ = set(&self.before);
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.leave();
    }
}

fn set(modes: &Termios) -> io::Result<()> {
    Ok(termios::tcsetattr(io::stdin(), OptionalActions::Now, modes)?)
}
