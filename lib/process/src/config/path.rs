//! Paths in config files and flags. `~` at the beginning is the home directory: shells expand it in
//! `--dir ~/x`, but neither in `--dir=~/x` nor in a file. A relative path is relative to the
//! directory in which the process was started.
//!
//! Called by each `main.rs` for the paths of its config ([`expand`], [`expand_socket`]), and by
//! flags as their `value_parser` ([`parser`]).

use crate::environment::variable;
use anyhow::{Context, Error, ensure};
use clap::builder::{PathBufValueParser, TypedValueParser};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// Longest path of a unix socket, bytes: the kernel's `sun_path` without the null at its end.
const SOCKET_BYTES_MAX: usize = 107;

/// For flags: `#[arg(value_parser = path::parser())]`.
pub fn parser() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(understand)
}

/// Makes the path of a key absolute.
///
/// # Errors
/// If the path is empty, or the directory can not be determined.
pub fn expand(key: &str, path: &mut PathBuf) -> anyhow::Result<()> {
    ensure!(
        !path.as_os_str().is_empty(),
        "{key}: path is empty, leave the key out for its default"
    );
    let understood =
        understand(std::mem::take(path)).map_err(Error::msg).with_context(|| key.to_owned())?;
    // An absolute path stays as it is written, because a gateway's id may contain it.
    *path = if understood.is_absolute() {
        understood
    } else {
        std::path::absolute(understood)
            .with_context(|| format!("{key}: can not tell where this process was started"))?
    };
    Ok(())
}

/// Like [`expand`], for a unix socket. A relative path stays relative if the absolute one would be
/// too long.
///
/// # Errors
/// As [`expand`], and if the path is too long for a socket.
pub fn expand_socket(key: &str, path: &mut PathBuf) -> anyhow::Result<()> {
    let fits = |path: &Path| path.as_os_str().len() <= SOCKET_BYTES_MAX;
    let written = path.clone();
    expand(key, path)?;
    if !fits(path) && written.is_relative() && !written.starts_with("~") {
        *path = written;
    }
    let (shown, bytes) = (path.display(), path.as_os_str().len());
    ensure!(
        fits(path),
        "{key}: path is too long for a socket, choose a shorter one: value={shown} bytes={bytes} \
         limit={SOCKET_BYTES_MAX}"
    );
    Ok(())
}

/// Like [`expand_socket`], for an optional socket: an empty path means none.
///
/// # Errors
/// As [`expand_socket`], except for an empty path.
pub fn expand_socket_or_none(key: &str, path: &mut PathBuf) -> anyhow::Result<()> {
    if path.as_os_str().is_empty() { Ok(()) } else { expand_socket(key, path) }
}

/// Checks that the path of a key does not depend on the directory in which the process was started.
///
/// # Errors
/// If it is not absolute.
pub fn check_absolute(key: &str, path: &Path) -> Result<(), String> {
    if path.is_absolute() {
        Ok(())
    } else {
        Err(format!("{key}: path must be absolute, start it with /: value={}", path.display()))
    }
}

/// Replaces `~` at the beginning of a path by the home directory. A relative path stays relative.
///
/// # Errors
/// If the home directory can not be determined.
pub fn understand(path: PathBuf) -> Result<PathBuf, String> {
    at_home(path, variable("HOME"), |path| path.symlink_metadata().is_ok())
}

fn at_home(
    path: PathBuf,
    home: Option<OsString>,
    is_here: impl FnOnce(&Path) -> bool,
) -> Result<PathBuf, String> {
    if !path.as_os_str().as_encoded_bytes().starts_with(b"~") {
        return Ok(path);
    }
    let shown = path.display();
    let Ok(below) = path.strip_prefix("~") else {
        return Err(format!(
            "only ~/ is understood, write the whole path, or ./{shown} for what is called so"
        ));
    };
    // Earlier versions created a directory called `~`. Data that is still there must not seem to be
    // lost.
    if is_here(&path) {
        return Err(format!(
            "~ is the home directory, but {shown} is here too: write ./{shown} or the whole path"
        ));
    }
    match home.map(PathBuf::from).filter(|home| home.is_absolute()) {
        Some(home) => Ok(home.join(below)),
        None => Err(format!(
            "~ is the home directory, and HOME names none, write the whole path: value={shown}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn home_is_understood_and_nothing_like_it() {
        let at = |path: &str| at_home(path.into(), Some("/home/ann".into()), |_| false);
        for (written, meant) in [
            ("~/a b", "/home/ann/a b"),
            ("~", "/home/ann/"),
            ("/srv/~/a", "/srv/~/a"),
            ("./~/a", "./~/a"),
            ("a~", "a~"),
            ("", ""),
        ] {
            assert_eq!(at(written), Ok(meant.into()), "{written}");
        }
        assert!(at("~bob/a").expect_err("whose").contains("./~bob/a"));
        for home in [None, Some("ann".into())] {
            assert!(at_home("~/a".into(), home, |_| false).expect_err("nowhere").contains("HOME"));
        }
    }

    #[test]
    fn directories_called_tilde_are_not_ignored() {
        let refused =
            at_home("~/a".into(), Some("/home/ann".into()), |path| path == Path::new("~/a"));
        assert!(refused.expect_err("two").contains("is here too"));
    }

    #[test]
    fn what_must_be_absolute_is_named() {
        assert_eq!(check_absolute("link_socket", Path::new("/run/x")), Ok(()));
        let error = check_absolute("link_socket", Path::new("run/x")).expect_err("relative");
        assert!(error.contains("link_socket") && error.contains("run/x"), "{error}");
    }

    #[test]
    fn a_relative_path_counts_from_where_the_process_was_started() {
        let here = std::env::current_dir().expect("a directory");
        let expanded = |expand: fn(&str, &mut PathBuf) -> anyhow::Result<()>, written: &str| {
            let mut path = PathBuf::from(written);
            expand("key", &mut path).map(|()| path).map_err(|error| format!("{error:#}"))
        };
        assert_eq!(expanded(expand, "./a/b"), Ok(here.join("a/b")));
        assert_eq!(expanded(expand, "/a//b").map(PathBuf::into_os_string), Ok("/a//b".into()));
        assert!(expanded(expand, "").expect_err("nothing").contains("key: path is empty"));
        assert_eq!(expanded(expand_socket, "a.sock"), Ok(here.join("a.sock")));
        let deep = "d".repeat(SOCKET_BYTES_MAX);
        assert_eq!(
            expanded(expand_socket, &deep),
            Ok(deep.clone().into()),
            "fits only as it is written"
        );
        assert!(
            expanded(expand_socket, &format!("/{deep}")).expect_err("long").contains("limit=107")
        );
    }
}
