//! What browsers and strangers meet: links and cookies, other sites, limits, and TLS.

use crate::Fixture;
use anyhow::{Context, ensure};
use spline_harness::cluster::{START_LIMIT, configured};
use spline_harness::{Api, Tool, http, ports, tempdir, wait_until};
use std::io::Read;
use std::net::TcpStream;

#[test]
fn a_link_logs_in_once_and_only_the_own_pages_may_use_that() -> anyhow::Result<()> {
    let mut fixture = Fixture::start()?;
    let (api, link) =
        (&fixture.api, fixture.spline(&format!("console --url {}", fixture.api.url()))?);
    let code = link["url"].as_str().and_then(|url| url.split_once("/#code=")).context("a link")?.1;
    assert_eq!(api.call(code, "GET /volumes")?.status, 401, "a code is no token");

    let log_in = || api.send(&[], &format!(r#"POST /session {{"code":"{code}"}}"#));
    let (first, second) = (log_in()?, log_in()?);
    assert_eq!((first.json()["token"]["role"].as_str(), second.status), (Some("admin"), 401));
    let (cookie, attributes) = first.header("set-cookie").split_once(';').context("a cookie")?;
    ensure!(attributes.contains("HttpOnly; SameSite=Strict"), "{attributes}");

    let (cookie, own) = (format!("Cookie: a=b; {cookie}"), format!("Origin: {}", api.url()));
    let foreign = format!("Host: rebound.example:{}", api.address.port());
    for (header, status) in [
        ("Origin: http://127.0.0.1:1", 403),
        ("Origin: null", 403),
        ("Sec-Fetch-Site: same-site", 403),
        ("Sec-Fetch-Site: cross-site", 403),
        (&foreign, 421),
        ("Host: 192.0.2.1", 421),
        (&own, 201),
    ] {
        let answer = api.send(&[&cookie, header], r#"PUT /volumes/a {"size_bytes":1048576}"#)?;
        assert_eq!(answer.status, status, "{header}: {answer:?}");
    }
    for headers in [
        ["Authorization: Basic YTpi", "Cookie: city=Köln"],
        ["Sec-Fetch-Site: same-origin", "Origin: https://127.0.0.1:8443"],
    ] {
        let answer = api.send(&[headers[0], headers[1], &cookie], "GET /volumes")?;
        assert_eq!(answer.status, 200, "behind a proxy: {headers:?} {answer:?}");
    }
    let page = http::send(api.address, "GET /", &["Sec-Fetch-Site: cross-site"], "")?;
    ensure!(page.status == 200 && page.header("content-security-policy").contains("'self'"));

    assert_eq!(api.send(&[&cookie], "DELETE /session")?.status, 204);
    assert_eq!(api.send(&[&cookie], "GET /volumes")?.status, 401);
    limits(api, &fixture.admin)?;

    fixture.cluster.mds.kill9()?;
    let answer = fixture.api.call(&fixture.admin, "GET /status")?;
    ensure!(answer.status == 503 && answer.header("retry-after") == "1", "{answer:?}");
    Ok(())
}

fn limits(api: &Api, admin: &str) -> anyhow::Result<()> {
    let bearer = format!("Authorization: Bearer {admin}");
    assert_eq!(api.send(&[&bearer, "Content-Length: 70000"], "PUT /volumes/b")?.status, 413);
    // The server may close before it has read all, and then the answer is lost.
    let long = api.send(&[&bearer, &format!("X: {}", "x".repeat(33_000))], "GET /status");
    ensure!(long.is_err() || long?.status == 431);

    let guess = format!("splt1-{}", "0".repeat(64));
    wait_until("guesses to be refused unread", START_LIMIT, || {
        let guess = || api.call(&guess, "GET /status").is_ok_and(|answer| answer.status == 429);
        let is_refused = std::thread::scope(|scope| {
            let guesses = Vec::from_iter((0..30).map(|_| scope.spawn(guess)));
            guesses.into_iter().any(|guess| guess.join().is_ok_and(|is| is))
        });
        Ok(is_refused.then_some(()))
    })?;
    api.json(admin, "GET /status").map(drop)
}

#[test]
fn a_client_can_trust_the_certificates_of_two_servers() -> anyhow::Result<()> {
    let (dir, addresses) = (tempdir()?, ports::free(2)?);
    let (mut servers, mut trusted) = (Vec::new(), Vec::new());
    for port in addresses.iter().map(|address| address.port()) {
        let state = dir.path().join(port.to_string());
        let text =
            format!("listen = \"0.0.0.0:{port}\"\nstate_dir = {state:?}\nmds = [\"/nowhere\"]\n");
        let mut api = configured(dir.path(), &format!("api{port}"), "spline-api", &text)?;
        api.start()?;
        wait_until("the server", START_LIMIT, || Ok(TcpStream::connect(("localhost", port)).ok()))?;
        trusted.extend(std::fs::read(state.join("self-signed.crt"))?);
        servers.push(api);
    }
    let both = dir.path().join("both.crt");
    std::fs::write(&both, trusted)?;

    for port in addresses.iter().map(|address| address.port()) {
        let connect = format!(
            "import socket, ssl; ssl.create_default_context(cafile={both:?}).wrap_socket(\
             socket.create_connection(('localhost', {port})), server_hostname='localhost')"
        );
        Tool::new("python3").args(["-c", &connect]).run()?;
    }
    Ok(())
}

#[test]
fn beyond_loopback_it_speaks_tls_and_ends_silent_connections() -> anyhow::Result<()> {
    let (dir, address) = (tempdir()?, ports::free(1)?[0]);
    let (port, state) = (address.port(), dir.path().join("state"));
    let text =
        format!("listen = \"0.0.0.0:{port}\"\nstate_dir = {state:?}\nmds = [\"/nowhere\"]\n");
    let mut api = configured(dir.path(), "api", "spline-api", &text)?;

    let fetch = format!(
        "import ssl, urllib.request as web; \
         trusted = ssl.create_default_context(cafile='{}/self-signed.crt'); \
         client = web.build_opener(web.ProxyHandler({{}}), web.HTTPSHandler(context=trusted)); \
         print(client.open('https://localhost:{port}/').read())",
        state.display()
    );
    let mut certificates = Vec::new();
    for _ in 0..2 {
        api.restart()?;
        let page = || Tool::new("python3").args(["-c", &fetch]).run().map(Some);
        ensure!(wait_until("the page", START_LIMIT, page)?.contains("<title>Spline"));
        certificates.push(std::fs::read(state.join("self-signed.crt"))?);
    }
    ensure!(certificates[0] == certificates[1], "the certificate stays");
    ensure!(http::send(address, "GET /", &[], "").is_err(), "there is no plain HTTP");

    let mut silent = TcpStream::connect(address)?;
    silent.set_read_timeout(Some(START_LIMIT))?;
    assert_eq!(silent.read(&mut [0])?, 0);
    Ok(())
}
