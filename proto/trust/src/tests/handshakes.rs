//! Who gets through a handshake, and what both sides hear if not.

use super::*;
use crate::tls::{Anchor, PeerCheck};
use rustls::pki_types::UnixTime;
use rustls::sign::CertifiedKey;
use std::sync::Arc;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Calls the server with a certificate that no host's directory would take.
async fn show(server: &mut Node, shown: CertifiedKey) -> io::Result<u8> {
    let config = PeerCheck::new(Anchor::View(server.trust.view()), None)
        .client(Some(Arc::new(shown)))
        .unwrap();
    let tcp = TcpStream::connect(server.address).await?;
    let calling =
        TlsConnector::from(Arc::new(config)).connect("mds.spline".try_into().unwrap(), tcp);
    server
        .refusing(async { hear(&mut calling.await?).await.map_err(crate::refusal::explain) })
        .await
}

#[tokio::test]
async fn both_sides_learn_host_and_roles() {
    let (_, client, mut server) = cluster().await;
    let (made, accepted) = client.call(&mut server).await;
    assert_eq!(made.peer().host(), Some(&host("server", 1, Role::Mds)));
    assert_eq!(accepted.peer().host(), Some(&host("client", 1, Role::Gateway)));
    assert_eq!(
        Role::ALL.map(|role| accepted.peer().may_act_as(role)),
        [true, false, false, false, false]
    );
}

#[tokio::test]
async fn within_a_host_the_kernel_names_both_users() {
    let (_, mut client, mut server) = cluster().await;
    client.trust = Trust::open(Settings { local_tls: false, ..settings(&client.dir) }).unwrap();
    let (made, accepted) = client.call(&mut server).await;
    for end in [made, accepted] {
        assert_eq!(
            (end.is_tls(), &end.peer().kind),
            (false, &PeerKind::Local(socket_owner::own_user()))
        );
    }
}

#[tokio::test]
async fn a_local_caller_that_has_closed_is_not_taken_for_root() {
    let mut server = Node::new().await;
    let mut caller = TcpStream::connect(server.address).await.unwrap();
    send(&mut caller, 7).await;
    caller.shutdown().await.unwrap();
    drop(caller);
    server.counts(Refusal::LocalUser, 1).await;
}

#[tokio::test]
async fn a_server_of_another_role_is_refused_and_counted() {
    let (_, client, mut server) = cluster().await;
    let words = "not accepted as chunkserver: host lacks the role";
    client.fails_to_call(&mut server, Role::Chunkserver, words).await;
    let (mut registry, mut page) =
        (prometheus_client::registry::Registry::default(), String::new());
    client.trust.register(&mut registry);
    prometheus_client::encoding::text::encode(&mut page, &registry).unwrap();
    assert!(page.contains("spline_connections_refused_total{reason=\"wrong_role\"} 1\n"), "{page}");
    assert!(page.contains("spline_connections_refused_total{reason=\"revoked\"} 0\n"), "{page}");
}

#[tokio::test]
async fn a_server_that_is_expected_by_its_host_needs_that_name_and_no_role() {
    let (_, mut gateway, caller) = cluster().await;
    let named = |name: &str| crate::ExpectedServer::Host(name.parse().unwrap());

    let calling = async {
        let mut stream = caller.trust.connect(gateway.address, named("client")).await.unwrap();
        send(&mut stream, 7).await;
        stream
    };
    let (made, _) = tokio::join!(calling, soon(gateway.acceptor.accept()));
    assert_eq!(made.peer().host(), Some(&host("client", 1, Role::Gateway)));

    let calling = caller.trust.connect(gateway.address, named("other"));
    says(gateway.refusing(calling).await, "not accepted as host other");
}

#[tokio::test]
async fn another_cluster_is_refused_by_either_side() {
    let ((ours, _, mut server), (theirs, client, _)) = (cluster().await, cluster().await);
    let words = "not accepted as mds: certificate is of another cluster";
    client.fails_to_call(&mut server, Role::Mds, words).await;
    client.trust.apply(closed(1, &[&ours, &theirs])).unwrap();
    let words = "refuses this host: certificate is of another cluster";
    client.fails_to_call(&mut server, Role::Mds, words).await;
    server.counts(Refusal::Foreign, 1).await;
}

#[tokio::test]
async fn certificates_with_an_end_or_without_a_host_are_refused() {
    let of_host = host("client", 1, Role::Gateway).dns_names();
    for (names, end, refusal) in [
        (of_host.clone(), 2001, Refusal::Expired),
        (of_host, 2999, Refusal::Expired),
        // That of an NBD client, even if the cluster's own authority had issued it.
        (vec!["web1".to_owned()], 4096, Refusal::NoHost),
        (vec!["gateway.spline".to_owned()], 4096, Refusal::NoHost),
    ] {
        let ((authority, _, mut server), key) = (cluster().await, HostKey::generate().unwrap());
        let mut params = rcgen::CertificateParams::new(names).unwrap();
        params.not_after = rcgen::date_time_ymd(end, 1, 1);
        let certificate = authority.sign(&params, &key.public()).unwrap();
        says(
            show(&mut server, key.with_chain([&certificate]).unwrap()).await,
            &refusal.to_string(),
        );
        server.counts(refusal, 1).await;
    }
}

#[tokio::test]
async fn a_certificate_with_a_changed_name_is_refused() {
    let (_, client, mut server) = cluster().await;
    let own = client.trust.credentials().unwrap();
    let mut changed = own.certificate().der().to_vec();
    let generation = changed.windows(8).position(|bytes| bytes == b"1.client").unwrap();
    changed[generation] = b'9';
    says(
        show(&mut server, CertifiedKey::new(vec![changed.into()], own.shown.key.clone())).await,
        "another cluster",
    );
}

#[tokio::test]
async fn a_certificate_without_its_key_is_refused_and_raises_no_alarm() {
    let (authority, client, mut server) = cluster().await;
    let [certificate, key] =
        [&client, &server].map(|node| node.trust.credentials().unwrap().shown.clone());
    for lowest in [1, 2] {
        server.trust.apply(policies::revoking(&authority, "client", lowest)).unwrap();
        show(&mut server, CertifiedKey::new(certificate.cert.clone(), key.key.clone()))
            .await
            .unwrap_err();
        server.counts(Refusal::Handshake, lowest).await;
    }
    assert_eq!(server.trust.showed_old(), []);
}

#[derive(Debug)]
struct YearsOff(i64);

impl rustls::time_provider::TimeProvider for YearsOff {
    fn current_time(&self) -> Option<UnixTime> {
        let seconds = UnixTime::now().as_secs().saturating_add_signed(self.0 * 366 * 86_400);
        Some(UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
    }
}

#[tokio::test]
async fn wrong_clocks_keep_nobody_out() {
    let (_, client, server) = cluster().await;
    // The last two put a clock at 1970, before the certificates begin.
    for years in [1, -1, 500, -500] {
        let checks =
            [&client, &server].map(|node| PeerCheck::new(Anchor::View(node.trust.view()), None));
        let mut calling =
            checks[0].client(Some(client.trust.credentials().unwrap().shown.clone())).unwrap();
        let mut serving = checks[1].server(&server.trust.credentials().unwrap()).unwrap();
        calling.time_provider = Arc::new(YearsOff(years));
        serving.time_provider = Arc::new(YearsOff(-years));
        let (near, far) = tokio::io::duplex(1 << 16);
        let made =
            TlsConnector::from(Arc::new(calling)).connect("mds.spline".try_into().unwrap(), near);
        tokio::try_join!(made, TlsAcceptor::from(Arc::new(serving)).accept(far)).unwrap();
        assert!(checks.iter().all(|check| check.shown.get().is_some()));
    }
}

#[tokio::test]
async fn no_plain_byte_follows_a_failed_handshake() {
    let (_, client, _) = cluster().await;
    let (listener, address) = listener().await;
    for answer in [&b""[..], b"plain text, please", &crate::refusal::NOT_JOINED_ALERT, b""] {
        let serving = async {
            let (mut tcp, mut heard) = (listener.accept().await.unwrap().0, Vec::new());
            tcp.write_all(answer).await.unwrap();
            tcp.shutdown().await.unwrap();
            tcp.read_to_end(&mut heard).await.unwrap();
            heard
        };
        let (made, heard) =
            tokio::join!(soon(client.trust.connect(address, Role::Mds)), soon(serving));
        says(made, "no TLS with");
        assert_eq!(heard[0], 22);
        let mut rest = &heard[..];
        while let [21 | 22, 3, _, high, low, more @ ..] = rest {
            rest = &more[usize::from(u16::from_be_bytes([*high, *low]))..];
        }
        assert!(rest.is_empty(), "neither handshake nor alert: {rest:?}");
    }
    assert_eq!(
        listener.into_std().unwrap().accept().unwrap_err().kind(),
        io::ErrorKind::WouldBlock
    );
}

#[tokio::test]
async fn a_server_without_a_certificate_says_so_until_it_finds_one() {
    let ((authority, client, _), mut server) = (cluster().await, Node::new().await);
    client.fails_to_call(&mut server, Role::Mds, "run `spline join` on its host").await;
    let late = authority.credentials(&host("late", 1, Role::Mds)).unwrap();
    server.trust.dir().unwrap().store(&late).unwrap();
    until(|| server.trust.host().is_some()).await;
    client.call(&mut server).await;
}

#[tokio::test]
async fn a_join_reaches_only_a_metadata_server_of_the_tokens_authority() {
    let (authority, mut gateway, mut server) = cluster().await;
    let token = Token::generate(authority.fingerprint()).unwrap();
    let (made, (mut accepted, peer)) =
        tokio::join!(connect_to_join(server.address, &token), soon(server.acceptor.accept()));
    assert_eq!(peer.kind, PeerKind::Nobody);
    talk(&mut made.unwrap(), &mut accepted).await;
    says(gateway.refusing(connect_to_join(gateway.address, &token)).await, "lacks the role");

    // The authority's certificate is public, so showing it proves nothing.
    let mut other =
        Authority::generate().unwrap().credentials(&host("server", 1, Role::Mds)).unwrap();
    Arc::make_mut(&mut other.shown).cert.push(authority.certificate().der().clone());
    let config =
        PeerCheck::new(Anchor::Pinned(vec![token.authority]), None).server(&other).unwrap();
    let (listener, address) = listener().await;
    let serving =
        async { TlsAcceptor::from(Arc::new(config)).accept(listener.accept().await?.0).await };
    says(
        tokio::join!(connect_to_join(address, &token), soon(serving)).0,
        "the token, which was not sent",
    );
}

#[tokio::test]
async fn a_host_of_gateways_is_taken_for_a_worker_only_while_the_policy_allows_it() {
    let (authority, client, mut server) = cluster().await;
    server.join(&authority, &host("server", 2, Role::Gateway));
    let policy = |revision, name: &str| Policy {
        workers: Some([name.parse().unwrap()].into()),
        ..closed(revision, &[&authority])
    };
    let address = server.address;
    let calls = async |server: &mut Node| {
        let calling = async { client.greet(address, Role::Worker).await.unwrap() };
        let (made, _) = tokio::join!(calling, soon(server.acceptor.accept()));
        assert!(made.peer().may_act_as(Role::Worker));
    };

    client.trust.apply(closed(1, &[&authority])).unwrap();
    calls(&mut server).await;
    client.trust.apply(policy(2, "server")).unwrap();
    calls(&mut server).await;
    client.trust.apply(policy(3, "other")).unwrap();
    client.fails_to_call(&mut server, Role::Worker, "not accepted as worker").await;
    server.join(&authority, &host("server", 3, Role::Worker));
    calls(&mut server).await;
}
