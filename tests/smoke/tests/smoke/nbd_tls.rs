//! NBD over TLS: a client gets its export only after the handshake.

use anyhow::Result;
use spline_fault::nbds_fixture::{BYTES, PATIENT, TlsServer, reads};
use spline_harness::nbds::client::number::*;
use spline_harness::nbds::client::{Client, naming, option};

#[test]
fn nothing_counts_before_tls() -> Result<()> {
    let TlsServer { server, own, web1, .. } = &TlsServer::start(&[PATIENT])?;
    let go = naming(&own.volume, &[0, 0]);
    let mut client = Client::connect(server.address)?;
    for number in [
        LIST,
        INFO,
        GO,
        STRUCTURED_REPLY,
        LIST_META_CONTEXT,
        SET_META_CONTEXT,
        EXTENDED_HEADERS,
        99,
    ] {
        assert_eq!(
            client.verdict(number, if matches!(number, INFO | GO) { &go } else { &[] })?,
            ERR_TLS_REQD
        );
    }
    assert_eq!(client.verdict(STARTTLS, b"x")?, ERR_INVALID);
    let mut client = client.start_tls(web1)?;
    assert_eq!(client.verdict(STARTTLS, &[])?, ERR_INVALID);
    assert_eq!(client.verdict(99, &go)?, ERR_UNSUP);
    reads(&mut client.go(&own.volume)?)?;

    for (bytes, why) in [
        (option(EXPORT_NAME, own.volume.as_bytes()), "asks for an export in plain text"),
        ([option(STARTTLS, &[]), option(GO, &go)].concat(), "TLS has failed"),
        (b"IHAVEOPT\0\0\0\x07\xff\xff\xff\xff".to_vec(), "option is too long"),
        (option(LIST, &[]).repeat(17), "too many options"),
    ] {
        let mut client = Client::connect(server.address)?;
        client.send(&bytes)?;
        assert!(
            !client.rest()?.windows(8).any(|bytes| bytes == u64::from(BYTES).to_be_bytes()),
            "{why}"
        );
        server.logs(why)?;
    }
    Ok(())
}
