//! The first write on the destination hangs, its guest is ended, and the source goes on. The
//! destination's export is left behind.

use anyhow::Result;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::Host;
use spline_harness::nbd::Kind;

const SOURCE: usize = 0;
const DESTINATION: usize = 1;

fn give_up(dead: usize) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (root, image) = (dir.path(), dir.path().join("disk"));
    std::fs::write(&image, [1; 4096])?;
    let mut hosts = [Host::with_shared_files(root, "a")?, Host::with_shared_files(root, "b")?];
    let volume = format!("file:{}", image.display());
    let source = hosts[SOURCE].nbd(&volume, &[])?;
    let destination = hosts[DESTINATION].nbd(&volume, &["--migrate"])?;
    let (mut old, mut new) = (source.connect()?, destination.connect()?.split()?);

    hosts[dead].gateway.kill9()?;
    new.0.send(Kind::Write, 1, 0, 4096, &[2; 4096])?;
    destination.nebd.wait_for_log("link to the gateway has ended", RECOVERY_LIMIT)?;
    drop(new);
    // After this handshake, nebd has seen the first client go.
    let mut reader = destination.connect()?;
    let mut read = || reader.read(0, 4096).map(|block| block[0]);
    if dead == SOURCE {
        assert_eq!(read()?, 1, "the export waits again");
    }
    hosts[dead].restart()?;
    for byte in [3, 4] {
        old.write(0, &[byte; 4096])?;
        old.succeed(Kind::Flush, 0, 0, &[])?;
        assert_eq!(read()?, byte);
    }
    Ok(())
}

#[test]
fn the_write_of_an_ended_guest_takes_nothing_over() -> Result<()> {
    give_up(DESTINATION)
}

#[test]
fn a_failed_takeover_is_not_repeated_for_an_ended_guest() -> Result<()> {
    give_up(SOURCE)
}
