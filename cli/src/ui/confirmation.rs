//! Asks for confirmation before something is deleted for good.
//!
//! Called by commands that delete something. Must not know what.

use super::output::WrongUsage;
use anyhow::ensure;
use std::io::{BufRead, IsTerminal, Write};

/// Whether there is somebody to ask, who sees the question and can type an answer.
pub(crate) fn can_ask() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Refuses if there is nobody to ask. `remedy` names the flag that a script needs.
pub(crate) fn ensure_can_ask(remedy: &str) -> anyhow::Result<()> {
    let why = format!("can not ask for confirmation without a terminal, {remedy}");
    ensure!(can_ask(), WrongUsage(why));
    Ok(())
}

/// Asks a person. Scripts are not asked, as with `rbd snap`.
pub(crate) fn ask(yes: bool, question: &str) -> anyhow::Result<()> {
    ensure!(yes || !can_ask() || confirmed(question)?, "not confirmed, nothing has changed");
    Ok(())
}

/// Asks a question. Returns whether the answer was yes.
///
/// # Errors
/// Those of the terminal.
pub(crate) fn confirmed(question: &str) -> std::io::Result<bool> {
    Ok(is_yes(&answer(&format!("{question} [y/N]"))?))
}

/// Asks a question, and returns the line that is typed.
///
/// # Errors
/// Those of the terminal.
pub(crate) fn answer(question: &str) -> std::io::Result<String> {
    eprint!("{question} ");
    std::io::stderr().flush()?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    Ok(answer.trim().to_owned())
}

fn is_yes(answer: &str) -> bool {
    matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_yes_counts() {
        for yes in ["y\n", "Y\n", "yes\n", " Yes \n"] {
            assert!(is_yes(yes), "{yes:?}");
        }
        for no in ["", "\n", "n\n", "no\n", "yesterday\n", "y n\n", "yy\n", "1\n", "true\n", "j\n"]
        {
            assert!(!is_yes(no), "{no:?}");
        }
    }
}
