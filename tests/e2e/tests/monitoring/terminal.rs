//! A shell on a pseudo terminal of 80 by 24, whose screen can be read: a tmux server of the test's
//! own.

use anyhow::ensure;
use spline_harness::cluster::START_LIMIT;
use spline_harness::{Tool, wait_until};
use std::path::{Path, PathBuf};

pub(crate) struct Terminal(PathBuf);

impl Terminal {
    /// The shell is dash, because bash would repair the terminal after a program.
    pub(crate) fn start(dir: &Path) -> anyhow::Result<Self> {
        let terminal = Self(dir.join("tmux.sock"));
        terminal.tmux(&[
            "-f",
            "/dev/null",
            "new-session",
            "-d",
            "-x",
            "80",
            "-y",
            "24",
            "env",
            "PS1=ready>",
            "dash",
        ])?;
        terminal.shows("ready>")?;
        Ok(terminal)
    }

    pub(crate) fn tmux(&self, arguments: &[&str]) -> anyhow::Result<String> {
        Tool::new("tmux").args(["-S".as_ref(), self.0.as_os_str()]).args(arguments).run()
    }

    /// Types a text, or presses a key such as `C-c`.
    pub(crate) fn press(&self, keys: &str) -> anyhow::Result<()> {
        self.tmux(&["send-keys", keys]).map(drop)
    }

    /// Waits until the screen is as wanted.
    pub(crate) fn until(&self, what: &str, is_wanted: impl Fn(&str) -> bool) -> anyhow::Result<()> {
        wait_until(what, START_LIMIT, || {
            let screen = self.tmux(&["capture-pane", "-p"])?;
            ensure!(is_wanted(&screen), "{screen}");
            Ok(Some(()))
        })
    }

    pub(crate) fn shows(&self, text: &str) -> anyhow::Result<()> {
        self.until(text, |screen| screen.contains(text))
    }

    /// All that a program may leave changed: the screen in use, the cursor, wrapping, and the modes
    /// of the line.
    pub(crate) fn state(&self) -> anyhow::Result<String> {
        let device = self.tmux(&["display-message", "-p", "#{pane_tty}"])?;
        let screen =
            self.tmux(&["display-message", "-p", "#{alternate_on} #{cursor_flag} #{wrap_flag}"])?;
        Ok(screen + &Tool::new("stty").args(["-g", "-F", device.trim()]).run()?)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.tmux(&["kill-server"]);
    }
}
