//! The test guest with valid requests on the device of another project. This shows that it behaves
//! like a real guest.

use anyhow::ensure;
use spline_conformance::guest::{
    Guest, IOERR, OK, Piece, Setup, UNSUPP, feature, header, kind, range_request, read_request,
};
use spline_conformance::{MIB, pattern};
use spline_harness::storage_daemon::DaemonOptions;
use spline_harness::{StorageDaemon, tempdir};

#[test]
fn is_a_guest_as_others_are() -> anyhow::Result<()> {
    let dir = tempdir()?;
    let file = dir.path().join("disk");
    std::fs::File::create(&file)?.set_len(MIB)?;
    let daemon = StorageDaemon::start(
        dir.path(),
        "daemon",
        &file,
        DaemonOptions { read_only: false, queues: 2 },
    )?;

    for features in [Setup::default().features, Setup::default().features | feature::INDIRECT] {
        let mut guest =
            Guest::started(&daemon.socket, Setup { queues: 2, features, ..Setup::default() })?;
        for sector in 0..200 {
            let data = pattern(sector, 0, 1024);
            guest.write(sector, &data)?;
            ensure!(guest.read(sector, 1024)? == data);
        }
        let pieces = [
            vec![Piece::Out(vec![1, 0, 0]), Piece::Out(header(kind::OUT, 1)[3..].to_vec())],
            vec![Piece::Out(vec![9; 500]), Piece::Out(vec![9; 12]), Piece::In(1)],
        ];
        guest.expect(&pieces.concat(), OK)?;
        ensure!(guest.read(1, 512)? == [9; 512]);
        guest.expect(&[Piece::Out(header(99, 0)), Piece::In(1)], UNSUPP)?;
        guest.expect(&read_request(2048, 512), IOERR)?;
        guest.expect(&range_request(kind::DISCARD, 0, 8, 0), OK)?;
        guest.expect(&[Piece::Out(header(kind::FLUSH, 0)), Piece::In(1)], OK)?;
        ensure!(guest.status(1, &read_request(0, 512))? == OK);
        ensure!(guest.config(0, 8)? == (MIB / 512).to_le_bytes());
    }
    Ok(())
}
