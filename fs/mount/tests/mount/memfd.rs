//! The header of the memfd, which later builds must read.

use spline_mount::memfd::{Features, Memfd};
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;

fn new_file() -> anyhow::Result<File> {
    let features = Features { has_handle_generation: true, ignores_syncs: true };
    Ok(Memfd::create(0xabcd, features)?.as_fd().try_clone_to_owned()?.into())
}

#[test]
fn the_header_has_its_golden_bytes() -> anyhow::Result<()> {
    let file = new_file()?;
    let memfd = Memfd::open(file.try_clone()?.into())?;
    assert!(!memfd.has_ended());
    memfd.end()?;
    assert!(memfd.has_ended());

    let mut header = [0; 40];
    file.read_exact_at(&mut header, 0)?;
    assert_eq!(header[..], crate::bytes("8:1 8:abcd 8:1 8:1 8:1"));
    assert_eq!(file.metadata()?.len(), (66 << 20) + 3 * 4096);
    Ok(())
}

#[test]
fn another_version_or_size_is_refused() -> anyhow::Result<()> {
    let (newer, short) = (new_file()?, new_file()?);
    newer.write_all_at(&[2], 0)?;
    short.set_len(4096)?;

    for (file, value) in [(newer, "version=2"), (short, "bytes=4096")] {
        let said = Memfd::open(file.into()).expect_err(value).to_string();
        assert!(said.contains(value) && said.contains("mount again"), "{said}");
    }
    Ok(())
}
