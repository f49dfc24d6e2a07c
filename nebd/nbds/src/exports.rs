//! Finds the NBD exports of this host in the status files of its nebds.
//!
//! Called by `options`. A client's text is only compared with what is found here, and never becomes
//! a path. A nebd that was taken over can write anything into its file, so a file speaks only for
//! the volume that it is named after. If it names another export's socket, the nebd there refuses
//! the volume's name, unless an operator has given its export that very name. Must not know:
//! rights.

use anyhow::Context;
use spline_export::NbdAddress;
use spline_export::status::{self, Kind, Status};
use std::collections::BTreeMap;
use std::fs::{DirEntry, File};
use std::io::{BufReader, ErrorKind, Read};
use std::path::{Path, PathBuf};

/// Longest status file that is read, bytes. Real ones have a few hundred.
const STATUS_BYTES_MAX: u64 = 16 << 10;

/// The unix socket of each volume that is exported under its own name. Its nebd may have died.
pub(crate) fn find(runtime_dir: &Path) -> anyhow::Result<BTreeMap<String, PathBuf>> {
    let dir = status::dir(runtime_dir);
    let entries = match std::fs::read_dir(&dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeMap::new()),
        read => read.with_context(|| {
            format!("can not list exports, see --runtime-dir: path={}", dir.display())
        })?,
    };
    Ok(entries.filter_map(|entry| export(runtime_dir, &entry.ok()?)).collect())
}

fn export(runtime_dir: &Path, entry: &DirEntry) -> Option<(String, PathBuf)> {
    let path = entry.path();
    if path.extension()? != "json" || !entry.file_type().ok()?.is_file() {
        return None;
    }

    let file = BufReader::new(File::open(&path).ok()?.take(STATUS_BYTES_MAX));
    let Status { volume, export, sockets, .. } = serde_json::from_reader(file).ok()?;
    let uri = sockets.iter().find(|uri| uri.starts_with("nbd+unix:///?socket="));
    let uri = uri.filter(|uri| has_sound_escapes(uri))?;
    let NbdAddress::Unix(socket) = NbdAddress::of_uri(uri)? else { return None };

    let is_its_own = path == status::path(runtime_dir, Kind::Nbd, &volume);
    // Every nebd answers to the empty name.
    (!volume.is_empty() && export == volume && is_its_own).then_some((volume, socket))
}

/// Whether two hexadecimal digits follow each `%`. [`NbdAddress::of_uri`] would keep any other `%`.
fn has_sound_escapes(uri: &str) -> bool {
    let is_hex = |digits: &str| digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    uri.split('%').skip(1).all(|rest| rest.get(..2).is_some_and(is_hex))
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
            let status = serde_json::json!({
                "kind": "nbd", "pid": 1, "volume": volume, "export": export, "sockets": sockets,
                "version": "1",
            });
            std::fs::write(dir.path().join(format!("nebd/{stem}.json")), status.to_string())
                .unwrap();
        }
        let expected = [("a/b".into(), "/run/a+b.sock".into()), ("c.vhost".into(), "/c".into())];
        assert_eq!(find(dir.path()).unwrap(), expected.into());
    }
}
