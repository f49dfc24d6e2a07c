//! What `spline-mount` does without a kernel or a cluster. Real mounts are in `tests/fault`.

mod memfd;
mod options;
#[cfg(target_endian = "little")]
mod replies;
#[cfg(target_endian = "little")]
mod requests;

/// Golden bytes, one word for each field of `linux/fuse.h`: `4:1a4` is four little-endian bytes
/// with that hexadecimal value, and any other word stands for itself.
fn bytes(fields: &str) -> Vec<u8> {
    let field = |word: &str| {
        let Some((width, value)) = word.split_once(':') else { return word.as_bytes().to_vec() };
        let mut bytes = u64::from_str_radix(value, 16).expect(word).to_le_bytes().to_vec();
        bytes.resize(width.parse().expect(word), 0);
        bytes
    };
    fields.split_whitespace().flat_map(field).collect()
}

fn link(directory: u64, name: &'static str) -> spline_files::Link {
    let name = spline_files::Name::new(name.into()).expect("a valid name");
    spline_files::Link { directory: spline_files::Ino(directory), name }
}
