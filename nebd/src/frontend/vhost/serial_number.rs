//! The default serial number of a guest's disk. In Linux the guest finds the disk by it as
//! `/dev/disk/by-id/virtio-SERIAL`.
//!
//! Called by `control` once the gateway has named the volume's identity. Must not know: requests.

use spline_link::Identity;
use spline_types::VolumeName;
use spline_virtqueue::request::SERIAL_BYTES;
use std::hash::Hasher;

/// The volume's name, if it fits. A longer name is not cut, because volumes whose names begin alike
/// would get the same number, and a guest could mount the wrong one. Instead the number begins with
/// `_`, as no name does. It is derived from the volume's id, which `spline volume info` shows. For
/// a file it is derived from the path, because a copied file has another inode.
pub(crate) fn of(volume: &VolumeName, identity: Identity) -> String {
    let name = volume.as_str();
    if name.len() <= SERIAL_BYTES {
        return name.to_owned();
    }
    let identity = identity.to_string();
    match name.strip_prefix("file:") {
        None if identity.len() < SERIAL_BYTES => format!("_{identity}"),
        None => format!("_f{:016x}", hash(identity.as_bytes())),
        Some(path) => format!("_f{:016x}", hash(path.as_bytes())),
    }
}

/// FNV-1a, which gives the same result in every version and on every host.
fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(bytes);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    fn serial(name: &str, (high, low): (u64, u64)) -> String {
        let serial = of(&name.parse().expect("a name"), Identity::new(high, low).expect("not 0"));
        assert!(serial.len() <= SERIAL_BYTES, "{serial}");
        serial
    }

    #[test]
    fn names_that_begin_alike_have_serials_of_their_own() {
        assert_eq!(
            serial("twenty-characters-01", (0, 5)),
            "twenty-characters-01",
            "as it always was"
        );
        assert_eq!(serial("vm/web-1/root-and-more", (0, 12)), "_12");
        assert_eq!(serial("vm/web-1/root-and-more-2", (0, 13)), "_13");
        assert_eq!(
            serial("renamed-to-another-long-name", (0, 12)),
            "_12",
            "it stays with the volume"
        );

        assert_eq!(serial("file:/a.img", (66, 7)), "file:/a.img");
        assert_eq!(serial("file:/srv/images/a.img", (66, 7)), "_f7fcd7385ac21fb67");
        assert_eq!(
            serial("file:/srv/images/a.img", (9, 9)),
            serial("file:/srv/images/a.img", (66, 7)),
            "copied back"
        );

        let longest = [(0, u64::MAX), (u64::MAX, u64::MAX), (u64::MAX, 1)];
        let many =
            (0..10_000).map(|number| serial(&format!("file:/srv/images/{number}.img"), (66, 7)));
        let all: HashSet<_> =
            many.chain(longest.map(|id| serial("vm/web-1/root-and-more", id))).collect();
        assert_eq!(all.len(), 10_003);
    }
}
