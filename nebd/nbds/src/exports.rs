//! Finds the NBD exports of this host in the status files of its nebds.
//!
//! Called by `options`. A client's text is only compared with what is found here, and never becomes
//! a path. A nebd that was taken over can write anything into its file, so a file speaks only for
//! the volume that it is named after. If it names another export's socket, the nebd there refuses
//! the volume's name, unless an operator has given its export that very name. Must not know:
//! rights.

use anyhow::Context;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{DirEntry, File};
use std::io::{BufReader, ErrorKind, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// Longest status file that is read, bytes. Real ones have a few hundred.
const STATUS_BYTES_MAX: u64 = 16 << 10;

/// The fields of a status file that matter here.
#[derive(Deserialize)]
struct Status {
    volume: String,
    export: String,
    sockets: Vec<String>,
}

/// The unix socket of each volume that is exported under its own name. Its nebd may have died.
pub(crate) fn find(runtime_dir: &Path) -> anyhow::Result<BTreeMap<String, PathBuf>> {
    let dir = runtime_dir.join("nebd");
    let entries = match std::fs::read_dir(&dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeMap::new()),
        read => read.with_context(|| {
            format!("can not list exports, see --runtime-dir: path={}", dir.display())
        })?,
    };
    Ok(entries.filter_map(|entry| export(&entry.ok()?)).collect())
}

fn export(entry: &DirEntry) -> Option<(String, PathBuf)> {
    let name = entry.file_name();
    let stem = name
        .to_str()?
        .strip_suffix(".json")
        .filter(|_| entry.file_type().is_ok_and(|kind| kind.is_file()))?;
    let file = BufReader::new(File::open(entry.path()).ok()?.take(STATUS_BYTES_MAX));
    let Status { volume, export, sockets } = serde_json::from_reader(file).ok()?;
    let socket = decode(sockets.iter().find_map(|uri| uri.strip_prefix("nbd+unix:///?socket="))?)?;
    // Every nebd answers to the empty name.
    (!volume.is_empty() && export == volume && stem == stem_of(&volume)).then_some((volume, socket))
}

/// How nebd names the status file of an NBD export.
fn stem_of(volume: &str) -> String {
    let is_like_other_kind = volume.ends_with(".vhost") || volume.ends_with(".nbdev");
    volume.replace('/', "+") + if is_like_other_kind { "+" } else { "" }
}

/// Undoes the percent-encoding of a URI.
fn decode(text: &str) -> Option<PathBuf> {
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    Some(OsString::from_vec(bytes).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_speaks_for_its_own_volume_only() {
        let dir = tempfile::tempdir().unwrap();
        assert!(find(dir.path()).unwrap().is_empty());
        std::fs::create_dir(dir.path().join("nebd")).unwrap();
        for (stem, volume, export, socket) in [
            ("a+b", "a/b", "a/b", "/run/a%2Bb.sock"),
            ("c.vhost+", "c.vhost", "c.vhost", "/c"),
            ("d.vhost", "d.vhost", "d.vhost", "/d"),
            ("e", "other", "other", "/e"),
            ("f", "f", "other", "/f"),
            ("g", "g", "g", "/g%2"),
            ("", "", "", "/h"),
        ] {
            let sockets = ["nbd://127.0.0.1:1".into(), format!("nbd+unix:///?socket={socket}")];
            let status =
                serde_json::json!({ "volume": volume, "export": export, "sockets": sockets });
            std::fs::write(dir.path().join(format!("nebd/{stem}.json")), status.to_string())
                .unwrap();
        }
        let expected = [("a/b".into(), "/run/a+b.sock".into()), ("c.vhost".into(), "/c".into())];
        assert_eq!(find(dir.path()).unwrap(), expected.into());
    }
}
