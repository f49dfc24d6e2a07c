//! Files and texts. The keys in `golden/` were made for these tests, and protect nothing.

use super::*;
use std::fs;
use std::os::unix::fs::MetadataExt;

const HOST: &str = include_str!("golden/host-1.pem");
const AUTHORITY: &str = include_str!("golden/authority-1.pem");
const TOKEN: &str = "spl1-a2cd0d0823ab30e920f85ff0124ded2d-000102030405060708090a0b0c0d0e0f";

#[test]
fn files_of_version_1_keep_their_bytes_and_meaning() {
    let (authority, credentials) =
        (Authority::decode(AUTHORITY).unwrap(), Credentials::decode(HOST).unwrap());
    assert_eq!([authority.encode(), credentials.encode()], [AUTHORITY, HOST]);
    assert_eq!(credentials.host().dns_names(), ["7.host2.host.spline", "gateway.spline"]);
    assert_eq!(authority.credentials(credentials.host()).unwrap().issuer(), credentials.issuer());
    says(Credentials::decode(&HOST.replace("spline-host 1", "spline-host 2")), "later release");
    let (other, own) = (HostKey::generate().unwrap(), credentials.certificate().clone());
    says(Credentials::new(other, own, credentials.authorities().to_vec()), "another key");
    says(AUTHORITY.parse::<Certificate>(), "not one certificate");
    for length in (0..HOST.len() - 1).step_by(7) {
        Credentials::decode(&HOST[..length]).unwrap_err();
    }
}

#[test]
fn a_token_of_version_1_keeps_its_text_and_hash() {
    let token: Token = format!(" {TOKEN}\n").parse().unwrap();
    assert_eq!(token.to_string(), TOKEN);
    assert_eq!(token.authority, Authority::decode(AUTHORITY).unwrap().fingerprint());
    assert_eq!(token.secret.hash().to_string(), "be45cb2605bf36bebde684841a28f0fd");
    assert!(format!("{token:?}").contains("Secret(..)"));
    assert_ne!(
        Token::generate(token.authority).unwrap(),
        Token::generate(token.authority).unwrap()
    );
    for wrong in ["", &TOKEN[..69], &TOKEN.replace("spl1", "spl2"), &TOKEN.replace("0f", "é")] {
        says(wrong.parse::<Token>(), "not a token");
    }
}

#[test]
fn a_policy_of_version_1_keeps_its_bytes() {
    let authority = Authority::decode(AUTHORITY).unwrap();
    let golden = concat!(
        r#"{"version":1,"policy":{"cluster":"c","revision":3,"authorities":["PEM"],"lowest":{"a":3},"#,
        r#""plain":[{"network":"0.0.0.0/0","until":9}],"not_ready":["[2001:db8::1]:6800"],"known":["2001:db8::2"],"#,
        r#""chunkservers":{"4":"a"}},"issuer":"a2cd0d0823ab30e920f85ff0124ded2d"}"#
    ).replace("PEM", &authority.certificate().pem().replace('\n', "\\n"));
    let policy = Policy {
        plain: vec![Plain { network: Network::EVERYTHING[0], until: Some(9) }],
        not_ready: [(far(1), 6800).into()].into(),
        known: [far(2)].into(),
        chunkservers: [(4, "a".parse().unwrap())].into(),
        ..policies::revoking(&authority, "a", 3)
    };
    let assert_golden = |policy: &Policy, golden: &str| {
        let encoded = policy.encode_with(Some(authority.fingerprint()));
        assert_eq!(String::from_utf8(encoded).unwrap(), golden);
        assert_eq!(Policy::decode(golden.as_bytes()).unwrap(), *policy);
    };

    assert_golden(&policy, &golden);
    assert_eq!(Policy::decode(&policy.encode()).unwrap(), policy);

    let policy = Policy { workers: Some(["a".parse().unwrap()].into()), ..policy };
    let golden = golden.replace(r#""a"}}"#, r#""a"},"workers":["a"]}"#);
    assert_golden(&policy, &golden);

    let policy = Policy { lowest_unlisted: Some(Generation::new(5)), ..policy };
    let golden = golden.replace(r#"["a"]}"#, r#"["a"],"lowest_unlisted":5}"#);
    assert_golden(&policy, &golden);

    let tenant = "2.acme".parse().unwrap();
    let tenants = vec![crate::TenantTerms { tenant, ids_max: 200, stored_bytes_max: Some(7) }];
    let policy = Policy { tenants, ..policy };
    let terms = r#":5,"tenants":[{"tenant":"2.acme","ids_max":200,"stored_bytes_max":7}]}"#;
    let golden = golden.replace(":5}", terms);
    assert_golden(&policy, &golden);

    let hash = "ab".repeat(32);
    let policy = Policy { scrapers: [hash.parse().unwrap()].into(), ..policy };
    assert_golden(&policy, &golden.replace(":7}]}", &format!(r#":7}}],"scrapers":["{hash}"]}}"#)));

    says(Policy::decode(br#"{"version":2,"policy":[]}"#), "version=2");
}

#[test]
fn each_valid_name_fits_a_certificate() {
    let authority = Authority::generate().unwrap();
    for name in [
        "a",
        "Node-1.Example.org",
        "10.0.0.1",
        "_a_",
        "mds.spline",
        "1.b.host.spline",
        &("a.".repeat(99) + "bc"),
    ] {
        let host = host(name, u64::MAX, Role::Gateway);
        assert_eq!(authority.credentials(&host).unwrap().host(), &host);
    }
    for name in
        ["", "a..b", "-a", "a-", "*", "a b", "é", &"a".repeat(64), &("a.".repeat(100) + "b")]
    {
        says(name.parse::<HostName>(), "host name");
    }
}

#[test]
fn a_network_holds_the_addresses_with_its_prefix() {
    for (network, inside, outside) in [
        ("10.0.0.0/23", "10.0.1.255", "10.0.2.0"),
        ("10.0.0.2", "::ffff:10.0.0.2", "10.0.0.3"),
        ("0.0.0.0/0", "255.0.0.1", "fd00::1"),
        ("fd00::/64", "fd00::9", "fd00:0:0:1::"),
    ] {
        let network: Network = network.parse().unwrap();
        assert_eq!(
            [inside, outside].map(|address| network.contains(address.parse().unwrap())),
            [true, false]
        );
    }
    for wrong in ["", "10.0.0.0/33", "10.0.0.0/", "host"] {
        says(wrong.parse::<Network>(), "not a network");
    }
}

#[test]
fn the_next_key_outlives_a_crash_and_is_used_once() {
    let (root, authority) = (tempfile::tempdir().unwrap(), Authority::generate().unwrap());
    let dir = HostDir::new(root.path().join("trust"));
    let lock = dir.try_lock().unwrap().unwrap();
    assert!(dir.try_lock().unwrap().is_none());
    let key = dir.next_key().unwrap();
    assert_eq!(dir.next_key().unwrap().public(), key.public());
    let certificate = authority.issue(&host("a", 1, Role::Mds), &key.public()).unwrap();
    dir.store(
        &Credentials::new(key.clone(), certificate, vec![authority.certificate().clone()]).unwrap(),
    )
    .unwrap();
    // As after a crash within `store`.
    fs::write(dir.path().join("next.key"), key.encode()).unwrap();
    assert_ne!(dir.next_key().unwrap().public(), key.public());
    drop(lock);
    assert!(dir.try_lock().unwrap().is_some());
}

#[test]
fn keys_belong_to_the_servers_user_alone_also_if_root_writes_them() {
    let root = tempfile::tempdir().unwrap();
    let user = if socket_owner::own_user() == 0 { 54_321 } else { socket_owner::own_user() };
    std::os::unix::fs::chown(&root, Some(user), None).unwrap();
    let dir = HostDir::new(root.path().join("trust"));
    dir.store(&Credentials::decode(HOST).unwrap()).unwrap();
    let _held = (dir.try_lock().unwrap(), dir.next_key().unwrap());
    for name in ["host.pem", "next.key", "lock"] {
        let file = fs::metadata(dir.path().join(name)).unwrap();
        assert_eq!((file.uid(), file.mode() & 0o777), (user, 0o600), "{name}");
    }
}

#[test]
fn recorded_servers_replace_only_the_default() {
    let root = tempfile::tempdir().unwrap();
    let (dir, default) = (HostDir::new(root.path()), vec!["127.0.0.1:6700".to_owned()]);
    assert_eq!(dir.servers_or(default.clone()), default);
    dir.set_servers(&["a:1".into(), "b:2".into()]).unwrap();
    assert_eq!(fs::read_to_string(root.path().join("mds")).unwrap(), "a:1\nb:2\n");
    assert_eq!(dir.servers_or(default), ["a:1", "b:2"]);
    assert_eq!(dir.servers_or(vec!["c:3".into()]), ["c:3"]);
}

#[test]
fn recorded_names_outlast_a_change_of_the_addresses() {
    let root = tempfile::tempdir().unwrap();
    let dir = HostDir::new(root.path());
    dir.set_servers(&["mds.example:1".into(), "192.0.2.1:1".into(), "[2001:db8::1]:1".into()])
        .unwrap();
    dir.update_servers(&["192.0.2.9:1".into()]).unwrap();
    assert_eq!(dir.servers(), ["mds.example:1", "192.0.2.9:1"]);
}

#[tokio::test]
async fn damaged_files_stop_a_start_but_no_running_process() {
    let (_, client, mut server) = cluster().await;
    for name in ["trust/host.pem", POLICY_FILE] {
        fs::write(server.dir.path().join(name), "").unwrap();
        says(Trust::open(settings(&server.dir)), name);
    }
    says(server.trust.reload(), "join again");
    assert!(client.call(&mut server).await.1.is_tls());
}

#[test]
fn a_signing_request_carries_the_public_key() {
    let key = HostKey::generate().unwrap();
    let request = key.signing_request().unwrap();
    let found = crate::PublicKey::of_signing_request(request.as_bytes()).unwrap();
    assert_eq!(found.as_bytes(), key.public().as_bytes());

    for wrong in ["", HOST, &request[..request.len() / 2]] {
        says(crate::PublicKey::of_signing_request(wrong.as_bytes()), "not a signing request");
    }
}
