//! NBD over TLS: stock clients use what they are granted, and everything else is refused.

use anyhow::{Context, Result};
use rand::RngExt;
use spline_fault::nbds_fixture::{BYTES, PATIENT, TlsServer, reads};
use spline_harness::cluster::START_LIMIT;
use spline_harness::nbd::Kind;
use spline_harness::nbds::Nbds;
use spline_harness::nbds::client::number::*;
use spline_harness::nbds::client::{Client, naming, option, request};
use spline_harness::{Rig, Tool, wait_until};
use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// What follows the export's name in an option on contexts.
const ALLOCATION: &[u8] = b"\0\0\0\x01\0\0\0\x0fbase:allocation";

fn extended_request(kind: Kind, length: u64) -> Vec<u8> {
    [&[0x21, 0xe4, 0x1c, 0x71], &request(kind, 7, 0, 0)[4..24], &length.to_be_bytes()].concat()
}

#[test]
fn stock_clients_list_write_and_read() -> Result<()> {
    let TlsServer { server, own, golden, web1, rig } = &TlsServer::start(&[PATIENT])?;
    let _hidden = server.serve(rig, "hidden", BYTES.into(), "")?;
    server.serve(rig, "web1-dead", BYTES.into(), "")?.nebd.kill9()?;
    let listed = Tool::new("nbdinfo").args(["--list", "--json", &server.uri("", web1)]).json()?;
    let listed = listed["exports"].as_array().context("no exports")?.iter();
    let listed: Vec<_> = listed
        .map(|export| (export["export-name"].as_str(), export["is_read_only"] == true))
        .collect();
    assert_eq!(listed, [(Some(&*golden.volume), true), (Some(&*own.volume), false)]);

    let mut data = vec![0u8; BYTES as usize];
    rand::rng().fill(&mut data[..]);
    fs::write(rig.dir().join("in"), &data)?;
    let tool = |name| Tool::new(name).within(rig.dir());
    tool("nbdcopy").args(["in", &server.uri(&own.volume, web1)]).run()?;
    let port = server.address.port().to_string();
    let keys = format!("tls-creds-x509,id=tls,endpoint=client,dir={}", web1.display());
    let image =
        format!("driver=nbd,host=127.0.0.1,port={port},export={},tls-creds=tls", own.volume);
    tool("qemu-img").args(["convert", "--object", &keys, "--image-opts", &image, "out"]).run()?;
    assert!(fs::read(rig.dir().join("out"))? == data);

    let golden_uri = server.uri(&golden.volume, web1);
    assert!(tool("nbdinfo").args(["--map", &golden_uri]).run()?.contains("hole,zero"));
    assert!(tool("nbdcopy").args(["in", &golden_uri]).fails()?.contains("read-only"));
    assert!(
        tool("nbdinfo")
            .args([format!("nbd://{}/{}", server.address, own.volume)])
            .fails()?
            .contains("TLS")
    );

    let files = [
        "-certfile",
        "client-cert.pem",
        "-keyfile",
        "client-key.pem",
        "-cacertfile",
        "ca-cert.pem",
    ];
    let listed =
        Tool::new("nbd-client").within(web1).args(files).args(["-l", "127.0.0.1", &port]).run()?;
    assert!(listed.contains(&own.volume) && !listed.contains("hidden"), "{listed}");
    Ok(())
}

#[test]
fn no_certificate_a_foreign_one_and_an_expired_one_are_refused() -> Result<()> {
    let served = TlsServer::start(&[PATIENT])?;
    let TlsServer { server, web1, rig, .. } = &served;
    let openssl =
        |keys: &Path, flags: &str| Tool::new("openssl").within(keys).args(flags.split(' ')).run();
    // With a section of its own, only TLS stands in a certificate's way.
    let grant = |name: &str, keys: &Path| {
        let said = openssl(keys, "x509 -in client-cert.pem -noout -fingerprint -sha256")?
            .replace(':', "")
            .to_lowercase();
        let (_, digits) = said.trim().split_once('=').context("no fingerprint")?;
        served.edit_access(
            "[web1]",
            &format!("[{name}]\ncertificate = '{digits}'\nwrite = ['*']\n[web1]"),
        )
    };
    let foreign = Nbds::new(rig.dir().join("b"))?.add("web1", &[])?;
    fs::copy(web1.join("ca-cert.pem"), foreign.join("ca-cert.pem"))?;
    grant("foreign", &foreign)?;
    served.refuses(&foreign, "invalid peer certificate: BadSignature")?;
    fs::remove_file(foreign.join("client-cert.pem"))?;
    served.refuses(&foreign, "peer sent no certificates")?;

    openssl(
        web1,
        "req -new -key client-key.pem -subj /CN=web1 -addext extendedKeyUsage=clientAuth -out \
         request",
    )?;
    let sign_for = |days: i32| {
        fs::write(
            web1.join("client-cert.pem"),
            openssl(
                web1,
                &format!(
                    "x509 -req -in request -copy_extensions copy -CA ../nbd/authority.pem -days \
                     {days}"
                ),
            )?,
        )?;
        grant(&format!("days{days}"), web1)
    };
    sign_for(1)?;
    served.open(web1)?;
    sign_for(0)?;
    wait_until("the certificate's only second to end", START_LIMIT, || {
        Ok(served.open(web1).err())
    })?;
    server.logs("certificate expired")
}

#[test]
fn silent_and_slow_handshakes_end() -> Result<()> {
    let dir = spline_harness::tempdir()?;
    let mut server = Nbds::new(dir.path().join("a"))?;
    server.spline(&["certify", "127.0.0.1"])?;
    server.start(&["--handshake-seconds=1"])?;
    let _silent = TcpStream::connect(server.address)?;
    // A TLS record of 16 KiB, a byte at each look.
    let mut slow = TcpStream::connect(server.address)?;
    slow.write_all(&[&[0, 0, 0, 3], &option(STARTTLS, &[])[..], &[0x16, 3, 1, 0x40, 0]].concat())?;
    wait_until("both to be cut", START_LIMIT, || {
        let is_cut = slow.write_all(&[1]).is_err();
        Ok((is_cut && server.process.log()?.matches("took too long").count() == 2).then_some(()))
    })
}

#[test]
fn connections_are_limited_and_outlive_the_listener() -> Result<()> {
    for limit in ["--max-connections", "--max-connections-per-source"] {
        let mut served = TlsServer::start(&[PATIENT, limit, "2"])?;
        let (mut first, second) = (served.open(&served.web1)?, served.open(&served.web1)?);
        served.refuses(&served.web1, &format!("limit={limit:?}"))?;
        drop(second);
        wait_until("a free place", START_LIMIT, || served.open(&served.web1).map(Some))?;
        assert!(served.server.process.terminate(START_LIMIT)?.success());
        reads(&mut first)?;
        served.own.nebd.kill9()?;
        first.rest()?;
    }
    Ok(())
}

#[test]
fn other_exports_look_as_if_they_did_not_exist() -> Result<()> {
    let served = TlsServer::start(&[PATIENT])?;
    let TlsServer { server, own, golden, web1, rig } = &served;
    let hidden = server.serve(rig, "hidden", BYTES.into(), "")?;
    // A status file of a granted volume that names the socket of another.
    let false_one = own.volume.replace("-a.img", "-b");
    let status = |volume: &str| server.dir.join(format!("nebd/{}.json", volume.replace('/', "+")));
    fs::write(
        status(&false_one),
        fs::read_to_string(status(&hidden.volume))?.replace(&hidden.volume, &false_one),
    )?;

    let mut client = served.connect(web1)?;
    assert_eq!(client.verdict(STRUCTURED_REPLY, &[])?, ACK);
    assert_eq!(client.verdict(GO, &naming(&false_one, &[0, 0]))?, ERR_UNKNOWN);
    assert_eq!(client.verdict(GO, &[0, 0, 0, 9, b'a'])?, ERR_INVALID);
    for name in
        [&hidden.volume, &format!("{}/../hidden.img", own.volume), "hidden.sock", "", "a\nb"]
    {
        for (number, rest) in [
            (INFO, &[0, 0][..]),
            (GO, &[0, 0]),
            (LIST_META_CONTEXT, ALLOCATION),
            (SET_META_CONTEXT, ALLOCATION),
        ] {
            assert_eq!(
                client.ask(number, &naming(name, rest))?,
                [(ERR_UNKNOWN, b"unknown export".to_vec())]
            );
        }
        let mut client = served.connect(web1)?;
        client.send(&option(EXPORT_NAME, name.as_bytes()))?;
        assert_eq!(client.rest()?, b"");
    }
    assert!(!server.process.log()?.contains("a\nb"), "a client has begun a line of the journal");
    client.go(&golden.volume).map(drop)
}

#[test]
fn a_reader_that_writes_is_cut() -> Result<()> {
    let served = TlsServer::start(&[PATIENT])?;
    let (volume, file) = (&served.golden.volume, served.rig.dir().join("golden.img"));
    let content = vec![5; BYTES as usize];
    fs::write(&file, &content)?;
    for (kind, data) in [(Kind::Write, &[9; 4096][..]), (Kind::Trim, &[]), (Kind::WriteZeroes, &[])]
    {
        let change = [&request(kind, 1, 0, 4096), data].concat();
        // The read comes with the option, and the change in two parts.
        let mut compact = served.connect(&served.web1)?;
        compact.send(
            &[&option(EXPORT_NAME, volume.as_bytes()), &request(Kind::Read, 7, 0, 1), &change[..5]]
                .concat(),
        )?;
        assert_eq!(
            compact.receive(10)?[9] & 0b110_0010,
            0b10,
            "read-only, without trim and zeroes"
        );
        assert_eq!(compact.reply(&mut [0])?, 7);
        compact.send(&change[5..])?;
        assert_eq!(compact.rest()?, b"");

        let mut extended = served.connect(&served.web1)?;
        assert_eq!(extended.verdict(EXTENDED_HEADERS, &[])?, ACK);
        let mut extended = extended.go(volume)?;
        extended.send(&extended_request(Kind::Read, 4))?;
        assert_eq!(extended.receive(32 + 8 + 4)?[40..], [5; 4]);
        extended.send(&[&extended_request(kind, 4096), data].concat())?;
        assert_eq!(extended.rest()?, b"");
        served.server.logs(&format!("it may only read: command={}", kind as u32))?;
    }
    assert!(fs::read(file)? == content);
    Ok(())
}

#[test]
fn a_client_ends_with_its_right_and_others_go_on() -> Result<()> {
    let served = TlsServer::start(&[PATIENT])?;
    let TlsServer { server, own, web1, .. } = &served;
    let web2 = server.add("web2", &["--write", "*"])?;
    let (mut other, mut stuck, mut undecided) =
        (served.open(&web2)?, served.open(web1)?, served.connect(web1)?);
    assert_eq!(undecided.verdict(LIST, &[])?, ACK);
    // It does not read its replies, which fill all buffers.
    stuck.send(&request(Kind::Read, 0, 0, BYTES).repeat(16))?;
    server.spline(&["client", "rm", "web1"])?;
    assert!(undecided.go(&own.volume).is_err());
    server.logs("its right is gone")?;
    stuck.rest()?;
    reads(&mut other)?;

    let mut again = served.open(&server.add("web1", &["--read", "*", "--out", "again"])?)?;
    served.refuses(web1, "its certificate is not in the access file")?;

    served.edit_access("[web1]", "[web3\n[web1]")?;
    served.refuses(&web2, "client is refused: the access file has a mistake")?;
    server.logs("client keeps its rights for now")?;
    assert!(server.spline(&["client", "ls"]).is_err());
    reads(&mut other)?;
    served.edit_access("[web3\n", "")?;

    served.edit_access("write = [\"*\"]\nread = []", "read = [\"*\"]")?;
    assert_eq!(other.rest()?, b"");
    reads(&mut served.open(&web2)?)?;
    reads(&mut again)
}

#[test]
fn a_second_host_needs_two_files_and_clients_check_its_name() -> Result<()> {
    let rig = Rig::file()?;
    let (first, mut second) = (Nbds::new(rig.dir().join("a"))?, Nbds::new(rig.dir().join("b"))?);
    fs::write(first.dir.join("nbd-access.toml"), "[web1]\nread = ['*']")?;
    let web1 = first.add("web1", &[])?;
    assert_eq!(first.spline(&["client", "ls"])?[0]["read"][0], "*");
    fs::create_dir(second.dir.join("nbd"))?;
    first.spline(&["certify", "localhost", "--out", "../b/nbd/server.pem"])?;
    fs::copy(first.dir.join("nbd-access.toml"), second.dir.join("nbd-access.toml"))?;
    for key in
        ["a/nbd/authority.pem", "a/nbd/server.pem", "a/web1/client-key.pem", "b/nbd/server.pem"]
    {
        assert_eq!(fs::metadata(rig.dir().join(key))?.mode() & 0o777, 0o600, "{key}");
    }
    second.start(&[PATIENT])?;
    let export = second.serve(&rig, "disk", BYTES.into(), "")?;
    let uri = second.uri(&export.volume, &web1);
    Tool::new("nbdinfo").args(["--size", &uri.replace("127.0.0.1", "localhost")]).run()?;
    let by_address = Client::connect(second.address)?.start_tls(&web1)?.go(&export.volume);

    for (outcome, why) in [
        (by_address.err(), "not valid for name"),
        (second.add("web2", &[]).err(), "the authority of this server is not here"),
        (first.add("web1", &[]).err(), "client exists"),
        (first.add("../web2", &[]).err(), "not a client's name"),
        (first.add("web2", &["--out", "web1"]).err(), "name a new one with --out"),
        (first.spline(&["client", "rm", "web2"]).err(), "no such client"),
    ] {
        let said = outcome.context(why)?.to_string();
        assert!(said.contains(why), "{said}");
    }
    Ok(())
}
