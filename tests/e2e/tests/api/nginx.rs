//! The block for nginx in the console's guide, with a real nginx.

use crate::Fixture;
use anyhow::{Context, ensure};
use spline_harness::cluster::START_LIMIT;
use spline_harness::{Process, http, ports, wait_until};
use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/guides/console.md");
/// The user `a` with the password `b`, as nginx keeps it and as a browser sends it.
const PASSWORDS: &str = "a:{PLAIN}b\n";
const PASSWORD: &str = "Authorization: Basic YTpi";

/// The page's block, with the test's own file of passwords and address of the API.
fn block(passwords: &Path, api: SocketAddr) -> anyhow::Result<String> {
    let page = fs::read_to_string(PAGE)?;
    let (_, rest) = page.split_once("```nginx\n").context("the page has no block for nginx")?;
    let mut block = rest.split_once("```").context("the block does not end")?.0.to_owned();

    for (usual, own) in [
        ("/etc/nginx/spline.passwords", passwords.display().to_string()),
        ("127.0.0.1:6780", api.to_string()),
    ] {
        ensure!(block.contains(usual), "the block lacks {usual}: {block}");
        block = block.replace(usual, &own);
    }
    Ok(block)
}

/// Runs nginx as one process, which writes only below `dir`.
fn start(dir: &Path, listen: SocketAddr, api: SocketAddr) -> anyhow::Result<Process> {
    let passwords = dir.join("passwords");
    fs::write(&passwords, PASSWORDS)?;

    let block = block(&passwords, api)?;
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|module| format!("{module}_temp_path nginx-temp;\n"))
        .concat();
    let config = format!(
        "daemon off;\nmaster_process off;\npid nginx.pid;\nerror_log stderr;\nevents {{}}\n\
         http {{\naccess_log off;\n{temporary}server {{\nlisten {listen};\n{block}}}\n}}\n"
    );
    fs::write(dir.join("nginx.conf"), config)?;

    let arguments = vec!["-p".into(), dir.into(), "-c".into(), "nginx.conf".into()];
    let mut nginx = Process::new("nginx", "nginx".into(), arguments, dir);
    nginx.start().context("this test needs nginx, which make test-all fetches")?;
    wait_until("nginx to listen", START_LIMIT, || Ok(Some(TcpStream::connect(listen)?)))
        .with_context(|| nginx.log_tail())?;
    Ok(nginx)
}

#[test]
fn the_console_works_behind_the_guides_nginx() -> anyhow::Result<()> {
    let (fixture, proxy) = (Fixture::start()?, ports::free(1)?[0]);
    let _nginx = start(fixture.cluster.dir(), proxy, fixture.api.address)?;
    fixture.spline("volume create team/db 1M")?;

    assert_eq!(http::send(proxy, "GET /spline/", &[], "")?.status, 401, "without the password");
    assert_eq!(http::send(proxy, "GET /spline/", &[PASSWORD], "")?.status, 200);

    let url = format!("http://{proxy}/spline");
    let link = fixture.spline(&format!("console --url {url}"))?;
    let code = link["url"].as_str().and_then(|it| it.strip_prefix(&format!("{url}/#code=")));
    let body = format!(r#"{{"code":"{}"}}"#, code.context("a link below the path")?);
    let origin = format!("Origin: http://{proxy}");
    let login = http::send(proxy, "POST /spline/api/v1/session", &[PASSWORD, &origin], &body)?;
    let (cookie, attributes) =
        login.header("set-cookie").split_once(';').with_context(|| format!("{login:?}"))?;
    ensure!(!attributes.contains("Path="), "the API can not know the proxy's path: {attributes}");
    let cookie = format!("Cookie: {cookie}");

    // As the console asks, because nginx decodes a slash in the path.
    let request = "GET /spline/api/v1/volumes/-?name=team%2Fdb";
    let volume = http::send(proxy, request, &[PASSWORD, &cookie], "")?;
    assert_eq!(volume.json()["name"], "team/db", "{volume:?}");
    assert_eq!(http::send(proxy, request, &[PASSWORD], "")?.status, 401, "without the login");
    Ok(())
}
