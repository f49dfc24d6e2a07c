//! Tells the kernel which process to kill if memory runs out: the new one, as long as the old one
//! serves. The kernel would choose the old one by itself, because it has more memory, including
//! pages of guests that it has touched.
//!
//! Called when the gateway starts. Must not know how an upgrade works.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// This process's score for the out-of-memory killer, -1000 to 1000 (proc_pid_oom_score_adj(5)).
const SCORE: &str = "/proc/self/oom_score_adj";
/// Counts as much as using all of the machine's memory, so this process is chosen before any other,
/// including guests.
const MORE: i32 = 1000;
/// The highest score.
const SCORE_MAX: i32 = 1000;

/// Makes this process the first to be killed, until this is dropped.
pub(crate) struct Expendable {
    before: i32,
    /// Kept open: once a key is loaded, the file belongs to root.
    file: File,
}

impl Expendable {
    /// Sets the score. Returns `None` if that fails, which is logged: the upgrade continues anyway.
    pub(crate) fn begin() -> Option<Self> {
        let begin = || {
            let (before, file) = (score()?, File::options().write(true).open(SCORE)?);
            set(&file, before.saturating_add(MORE)).map(|()| Self { before, file })
        };
        match begin() {
            Ok(begun) => Some(begun),
            Err(error) => {
                tracing::warn!(
                    %error,
                    path = SCORE,
                    "the kernel may kill the old process instead of this one if memory runs out"
                );
                None
            }
        }
    }
}

impl Drop for Expendable {
    fn drop(&mut self) {
        // Restoring the initial score needs no capability.
        if let Err(error) = set(&self.file, self.before) {
            tracing::warn!(
                %error,
                path = SCORE,
                "the kernel will still kill this process first if memory runs out"
            );
        }
    }
}

fn score() -> io::Result<i32> {
    std::fs::read_to_string(SCORE)?.trim().parse().map_err(|_| io::ErrorKind::InvalidData.into())
}

fn set(file: &File, score: i32) -> io::Result<()> {
    file.write_all_at(score.min(SCORE_MAX).to_string().as_bytes(), 0)
}
