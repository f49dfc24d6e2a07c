//! Parsers for values on the command line: durations, and names of volumes and exports.
//!
//! Called by clap. Pure, except that `~` is expanded to the home directory. Error messages say what
//! to type instead.

use crate::ui::output::unix_ms;
use spline_process::config::{duration, path};
use spline_types::VolumeName;
use std::time::Duration;

/// The prefix of a local file that is exported like a volume.
const FILE: &str = "file:";
/// The prefix of an image of Ceph.
const RBD: &str = "rbd:";

/// A duration in whole seconds. A number without a unit means seconds.
///
/// # Errors
/// If the text is not a duration, not a whole number of seconds, or longer than 2³² seconds.
pub(crate) fn seconds(text: &str) -> Result<u32, String> {
    let seconds = duration::whole(Duration::from_secs(1), text)?;
    u32::try_from(seconds)
        .map_err(|_| format!("duration is too long: value={text:?} limit={}s", u32::MAX))
}

/// Whether a name is that of something in the cluster, and not of a local file or an image of Ceph.
pub(crate) fn is_of_cluster(text: &str) -> bool {
    !text.starts_with(FILE) && !text.starts_with(RBD)
}

/// The name of a volume, and not of a snapshot.
///
/// # Errors
/// What is wrong with it.
pub(crate) fn volume(text: &str) -> Result<VolumeName, String> {
    let name: VolumeName = text.parse()?;
    match name.snapshot() {
        Some(_) => Err("a name with @ means a snapshot, but this needs a volume; see spline \
                        snapshot --help"
            .into()),
        None => Ok(name),
    }
}

/// The name of a snapshot: `VOLUME@SNAPSHOT`.
///
/// # Errors
/// What is wrong with it.
pub(crate) fn snapshot(text: &str) -> Result<VolumeName, String> {
    let name: VolumeName = text.parse()?;
    match name.snapshot() {
        _ if !is_of_cluster(text) => {
            Err("this is for volumes of the cluster, not for local files or images of Ceph".into())
        }
        Some(_) => Ok(name),
        None => Err(format!("this needs a snapshot, write {text}@NAME")),
    }
}

/// The name of what is exported: a volume, a snapshot, or a local file as `file:/abs/path`.
///
/// # Errors
/// What is wrong with it.
pub(crate) fn exported(text: &str) -> Result<String, String> {
    let Some(path) = text.strip_prefix(FILE) else {
        return text.parse::<VolumeName>().map(|name| name.to_string());
    };
    let path = path::understand(path.into())?;
    if !path.is_absolute() {
        return Err(format!("a file needs an absolute path, such as {FILE}/srv/disk.img"));
    }
    let name = format!("{FILE}{}", path.display());
    match name.parse::<VolumeName>() {
        Ok(name) => Ok(name.to_string()),
        Err(_) => Err("the path of an exported file may only contain letters, digits, '.', '_', \
                       '-', ':' and '/'; rename the file or link to it"
            .into()),
    }
}

/// The name of a volume that has limits in the metadata server.
///
/// # Errors
/// What is wrong with it, or where a local file has its limits.
pub(crate) fn limited(text: &str) -> Result<VolumeName, String> {
    if is_of_cluster(text) {
        volume(text)
    } else {
        Err(format!(
            "a local file or an image of Ceph has its limits in the gateway's config: add \
             [[limit]] with volume = \"{text}\", then reload the gateway"
        ))
    }
}

/// The name of a new volume. It must be possible to export it.
///
/// # Errors
/// What is wrong with it.
pub(crate) fn new_volume(text: &str) -> Result<VolumeName, String> {
    let name = volume(text)?;
    for (prefix, what) in [(FILE, "a local file"), (RBD, "an image of Ceph")] {
        if text.starts_with(prefix) {
            return Err(format!(
                "a name that begins with {prefix} means {what}, choose another name"
            ));
        }
    }
    if text.len() > VOLUME_BYTES_MAX {
        return Err(format!(
            "name is too long, the volume could not be exported: bytes={} limit={VOLUME_BYTES_MAX}",
            text.len()
        ));
    }
    Ok(name)
}

/// Longest name of a file, bytes.
pub(crate) const NAME_BYTES_MAX: usize = 255;

/// Longest name of a volume that can be exported, bytes. nebd uses it in the names of its own files
/// too.
pub(crate) const VOLUME_BYTES_MAX: usize = NAME_BYTES_MAX - ".vhost.json.new".len();

/// Milliseconds since 1970.
pub(crate) fn time(text: &str) -> Result<u64, String> {
    // jiff's own format would take an offset, and ignore it.
    let dated = |rest| {
        let whole = format!("{}{rest}", text.trim().trim_end_matches('Z'));
        let time = jiff::civil::DateTime::strptime("%Y-%m-%dT%H:%M:%S%.f", whole).ok()?;
        // Its timestamps end before 9999-12-31, which scripts give for "no end".
        Some(time.duration_since(jiff::civil::date(1970, 1, 1).into()))
    };
    // A plus means the future, and a long number is a date or a Unix time.
    let is_ago = !text.starts_with('+') && (text.len() < 8 || text.contains(char::is_alphabetic));
    match (["", ":00", "T00:00:00"].into_iter().find_map(dated), seconds(text)) {
        (Some(since_1970), _) => Ok(since_1970.as_millis().try_into().unwrap_or(0)),
        (None, Ok(seconds)) if is_ago => Ok(unix_ms().saturating_sub(u64::from(seconds) * 1000)),
        (None, _) => {
            Err("write how long ago, such as 2h, or a time in UTC, such as 2026-03-01T14:00".into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_can_not_be_exported_are_refused_at_birth() {
        for good in ["disk0", "vm/web", "a.vhost", "files", &"x".repeat(VOLUME_BYTES_MAX)] {
            assert!(new_volume(good).is_ok(), "{good}");
        }
        for bad in
            ["file:/srv/a", "file:a", "rbd:vms/a", "a@b", "a b", &"x".repeat(VOLUME_BYTES_MAX + 1)]
        {
            assert!(new_volume(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn files_and_volumes_are_exported() {
        assert_eq!(exported("vm/web").as_deref(), Ok("vm/web"));
        assert_eq!(exported("file:/srv/a.img").as_deref(), Ok("file:/srv/a.img"));
        for bad in ["", "a b", "file:", "file:a.img", "file:/srv/a b"] {
            assert!(exported(bad).is_err(), "{bad}");
        }
    }
}
