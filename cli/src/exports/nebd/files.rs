//! The names of an export's files in the runtime directory: `<runtime_dir>/nebd/<volume>.sock` and
//! `.log`; for a vhost-user-blk device `.vhost.sock` and `.vhost.log`; for a block device of this
//! host `.nbdev.log`. For a local file the path is used: `file:/srv/a.img` has `srv+a.img.sock`.
//! Guests are configured with these names, so they must not change.
//!
//! Called when an export is started. Pure. Invariant: no two exports share a file. If two names
//! would be the same, the later one gets a digest. So does a name that is too long. Volume names
//! contain no `+` before an `@`, and no `/` after it.

use super::status::{ExportStatus, Kind};
use crate::flags::value::NAME_BYTES_MAX;
use anyhow::ensure;
use fnv::FnvHasher;
use std::hash::Hasher;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Longest path of a unix socket, bytes (`sun_path` less its final zero).
pub(crate) const SOCKET_PATH_BYTES_MAX: usize = 107;
/// Length of a digest with its separator.
const DIGEST_BYTES: usize = "++0123456789abcdef".len();

/// Returns the log of an export, given all existing exports.
pub(crate) fn log(dir: &Path, kind: Kind, volume: &str, exports: &[ExportStatus]) -> PathBuf {
    let own = name(kind, volume, "log", NAME_BYTES_MAX, false);
    let is_taken = others(kind, volume, exports)
        .any(|other| name(other.kind, &other.volume, "log", NAME_BYTES_MAX, false) == own);
    dir.join(if is_taken { name(kind, volume, "log", NAME_BYTES_MAX, true) } else { own })
}

/// Returns the default socket of an export, given all existing exports. A dead export keeps its
/// socket, because its guest waits there.
///
/// # Errors
/// If the directory's path is too long for any socket in it.
pub(crate) fn socket(
    dir: &Path,
    kind: Kind,
    volume: &str,
    exports: &[ExportStatus],
) -> anyhow::Result<PathBuf> {
    let room = SOCKET_PATH_BYTES_MAX.saturating_sub(dir.as_os_str().as_bytes().len() + 1);
    let mut path = dir.join(name(kind, volume, "sock", room, false));
    if others(kind, volume, exports).any(|other| other.listens_at(&path)) {
        path = dir.join(name(kind, volume, "sock", room, true));
    }
    ensure!(
        path.as_os_str().as_bytes().len() <= SOCKET_PATH_BYTES_MAX,
        "path is too long for a unix socket, choose a shorter one with --socket: \
         limit={SOCKET_PATH_BYTES_MAX} path={}",
        path.display()
    );
    Ok(path)
}

fn others<'a>(
    kind: Kind,
    volume: &'a str,
    exports: &'a [ExportStatus],
) -> impl Iterator<Item = &'a ExportStatus> {
    exports.iter().filter(move |export| (export.kind, export.volume.as_str()) != (kind, volume))
}

/// Makes a file name from the volume's name, at most `room` bytes long if a digest fits.
fn name(kind: Kind, volume: &str, ending: &str, room: usize, with_digest: bool) -> String {
    let ending = match kind {
        Kind::Nbd => format!(".{ending}"),
        Kind::Vhost => format!(".vhost.{ending}"),
        Kind::Device => format!(".nbdev.{ending}"),
    };
    let mut name = volume.trim_start_matches("file:").trim_matches('/').replace('/', "+");
    if with_digest || name.len() + ending.len() > room {
        name.truncate(room.saturating_sub(DIGEST_BYTES + ending.len()));
        name += &format!("++{:016x}", digest(volume));
    }
    name + &ending
}

/// A short name that suits files and units of systemd, and differs for different texts. Most names
/// stay as they are.
pub(crate) fn plain(text: &str) -> String {
    let suits = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let name: String =
        text.chars().take(NAME_BYTES_MAX / 2).map(|c| if suits(c) { c } else { '-' }).collect();
    if name == text { name } else { format!("{name}:{:016x}", digest(text)) }
}

/// FNV-1a, 64 bits. It must stay the same in every version, and need not resist attacks.
fn digest(text: &str) -> u64 {
    // Not by `Hash`, which would add a byte to the text.
    let mut hasher = FnvHasher::default();
    hasher.write(text.as_bytes());
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exports::nbd_client::NbdAddress;
    use crate::flags::value::VOLUME_BYTES_MAX;
    use std::collections::HashSet;

    const DIR: &str = "/run/spline/nebd";

    fn listening(kind: Kind, volume: &str, socket: &Path) -> ExportStatus {
        let address = match kind {
            Kind::Nbd => NbdAddress::Unix(socket.to_owned()).uri(volume),
            Kind::Vhost | Kind::Device => socket.display().to_string(),
        };
        let mut export = crate::exports::tests::found(kind, &address);
        export.content.volume = volume.to_owned();
        export
    }

    #[test]
    fn guests_find_their_sockets_where_they_were_configured() {
        for (kind, volume, name) in [
            (Kind::Nbd, "vm/web", "vm+web.sock"),
            (Kind::Nbd, "file:/srv/a.img", "srv+a.img.sock"),
            (Kind::Vhost, "file:/srv/a.img", "srv+a.img.vhost.sock"),
            (Kind::Nbd, "vm/web@a", "vm+web@a.sock"),
            (Kind::Nbd, "a.vhost", "a.vhost.sock"),
        ] {
            let found = socket(Path::new(DIR), kind, volume, &[]).expect("fits");
            assert_eq!(found, Path::new(DIR).join(name), "{volume}");
        }
        assert_eq!(
            log(Path::new(DIR), Kind::Vhost, "disk0", &[]),
            Path::new(DIR).join("disk0.vhost.log")
        );
    }

    #[test]
    fn golden_digests() {
        // From the test vectors of FNV-1a.
        assert_eq!(digest("foobar"), 0x8594_4171_f739_67e8);
        assert_eq!(plain("vm/web"), "vm-web:e9f667e4d521f56d");
    }

    #[test]
    fn no_two_exports_share_a_file() {
        let dir = Path::new(DIR);
        let long = [
            "x".repeat(200),
            "x".repeat(201),
            "x".repeat(200) + "/y",
            "x".repeat(VOLUME_BYTES_MAX),
        ];
        let long_file = format!("file:/{}", long[0]);
        let short = ["x", "file:/x", "a/b", "a", "a.vhost", "a@b", "a@b.vhost"];
        let volumes: Vec<&str> =
            short.into_iter().chain(long.iter().map(String::as_str)).chain([&*long_file]).collect();
        let backwards: Vec<&str> = volumes.iter().rev().copied().collect();

        for order in [volumes, backwards] {
            let (mut there, mut files) = (Vec::new(), HashSet::new());
            for volume in order {
                for kind in [Kind::Nbd, Kind::Vhost] {
                    let socket = socket(dir, kind, volume, &there).expect("fits");
                    let log = log(dir, kind, volume, &there);
                    assert!(socket.as_os_str().len() <= SOCKET_PATH_BYTES_MAX, "{socket:?}");
                    assert!(
                        log.file_name().is_some_and(|name| name.len() <= NAME_BYTES_MAX),
                        "{log:?}"
                    );
                    there.push(listening(kind, volume, &socket));
                    // What an export has is its own again.
                    assert_eq!(super::socket(dir, kind, volume, &there).expect("fits"), socket);
                    assert!(
                        files.insert(socket) && files.insert(log),
                        "shared: {volume} {files:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_name_is_left_to_another_only_where_it_listens_there() {
        let dir = Path::new(DIR);
        let file = "file:/srv/a.img";
        let elsewhere = listening(Kind::Vhost, "srv/a.img", Path::new("/elsewhere"));
        let own = dir.join("srv+a.img.vhost.sock");
        assert_eq!(socket(dir, Kind::Vhost, file, &[elsewhere]).expect("fits"), own);
        let there = listening(Kind::Vhost, "srv/a.img", &own);
        assert_ne!(socket(dir, Kind::Vhost, file, &[there]).expect("fits"), own);
    }

    #[test]
    fn a_directory_without_room_is_refused_with_the_remedy() {
        let dir = PathBuf::from("/".to_owned() + &"d".repeat(90));
        assert!(socket(&dir, Kind::Nbd, "disk0", &[]).is_ok(), "a short name fits");
        let refused = socket(&dir, Kind::Nbd, &"x".repeat(30), &[]).expect_err("no room");
        assert!(refused.to_string().contains("--socket"), "{refused}");
    }
}
