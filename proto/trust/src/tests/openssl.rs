//! `openssl s_client` as a peer that shares no code of TLS with ours.

use super::*;
use std::process::Stdio;

/// Calls the server with the client's `host.pem`, and returns all that openssl prints until the
/// server closes.
async fn s_client(
    authority: &Authority,
    client: &Node,
    server: SocketAddr,
    version: &str,
) -> String {
    std::fs::write(client.dir.path().join("ca.pem"), authority.certificate().pem()).unwrap();
    let mut command = tokio::process::Command::new("openssl");
    command.args([
        "s_client",
        version,
        "-connect",
        &server.to_string(),
        "-cert",
        "trust/host.pem",
        "-CAfile",
        "ca.pem",
    ]);
    command.args([
        "-verify_return_error",
        "-x509_strict",
        "-verify_hostname",
        "mds.spline",
        "-ign_eof",
    ]);
    command.current_dir(&client.dir).stdin(Stdio::null()).kill_on_drop(true);
    let output = soon(command.output()).await.expect("this test needs openssl");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[tokio::test]
async fn openssl_accepts_our_certificates_and_gets_no_ticket() {
    let (authority, client, mut server) = cluster().await;
    let serving = tokio::spawn(async move {
        let (mut stream, peer) = server.acceptor.accept().await;
        stream.write_all(format!("welcome, {peer}").as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        stream
    });
    let said = s_client(&authority, &client, server.address, "-tls1_3").await;
    for words in ["Verification: OK", "TLSv1.3", "welcome, host client"] {
        assert!(said.contains(words), "{said}");
    }
    assert!(!said.contains("Session Ticket"), "{said}");
    serving.await.unwrap();
}

#[tokio::test]
async fn openssl_hears_why_it_is_refused() {
    let (authority, client, mut server) = cluster().await;
    server.trust.apply(policies::revoking(&authority, "client", 2)).unwrap();
    for (version, alert, refusal) in [
        ("-tls1_2", "alert protocol version", Refusal::Version),
        ("-tls1_3", "alert certificate revoked", Refusal::Revoked),
    ] {
        let said = server.refusing(s_client(&authority, &client, server.address, version)).await;
        assert!(said.contains(alert), "{said}");
        server.counts(refusal, 1).await;
    }
}
