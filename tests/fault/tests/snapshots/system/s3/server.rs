//! Servers for S3, on loopback. `SPLINE_S3_SERVER` chooses one: `s3s-fs` (the default) or `seaweedfs`.

use anyhow::{Context, bail, ensure};
use serde_json::json;
use spline_harness::cluster::START_LIMIT;
use spline_harness::{Process, ports, wait_until};
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

pub(super) const BUCKET: &str = "backups";
pub(super) const ACCESS_KEY: &str = "spline-test";
pub(super) const SECRET_KEY: &str = "spline-test-secret";

/// A server with an empty bucket. It ends when it is dropped.
pub(super) struct Server {
    pub(super) address: SocketAddr,
    _process: Process,
    _dir: tempfile::TempDir,
}

impl Server {
    pub(super) fn start() -> anyhow::Result<Self> {
        let (dir, address) = (tempfile::tempdir()?, ports::free(1)?[0]);
        let mut process = match std::env::var("SPLINE_S3_SERVER").as_deref() {
            Err(_) | Ok("s3s-fs") => s3s_fs(dir.path(), address).context("`make tools` installs s3s-fs")?,
            Ok("seaweedfs") => {
                seaweedfs(dir.path(), address).context("SeaweedFS's `weed` must be on PATH")?
            }
            Ok(other) => bail!("use s3s-fs or seaweedfs: SPLINE_S3_SERVER={other}"),
        };
        wait_until("the S3 server to listen", START_LIMIT, || {
            process.assert_running()?;
            Ok(Some(TcpStream::connect(address)?))
        })?;
        Ok(Self { address, _process: process, _dir: dir })
    }
}

fn run(program: &str, arguments: Vec<String>, dir: &Path) -> anyhow::Result<Process> {
    let mut process =
        Process::new(program, program.into(), arguments.into_iter().map(Into::into).collect(), dir);
    process.start()?;
    Ok(process)
}

fn s3s_fs(dir: &Path, address: SocketAddr) -> anyhow::Result<Process> {
    fs::create_dir(dir.join(BUCKET))?;
    let flags = format!(
        "--host {} --port {} --access-key {ACCESS_KEY} --secret-key {SECRET_KEY}",
        address.ip(),
        address.port()
    );
    run("s3s-fs", flags.split(' ').map(String::from).chain([dir.display().to_string()]).collect(), dir)
}

fn seaweedfs(dir: &Path, address: SocketAddr) -> anyhow::Result<Process> {
    let credentials = json!([{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]);
    let identity =
        json!({"name": "spline", "credentials": credentials, "actions": ["Read", "Write", "List"]});
    fs::write(dir.join("s3.json"), json!({"identities": [identity]}).to_string())?;
    let flags = format!(
        "-logtostderr server -ip={0} -ip.bind={0} -master.telemetry=false -master.peers=none -master.volumeSizeLimitMB=256 \
         -volume.max=32 -s3 -s3.port={1} -s3.port.iceberg=0",
        address.ip(),
        address.port()
    );
    let mut arguments: Vec<_> = flags.split(' ').map(String::from).collect();
    for (flag, name) in [
        ("dir", ""),
        ("s3.config", "s3.json"),
        ("s3.localSocket", "s3.sock"),
        ("filer.localSocket", "filer.sock"),
    ] {
        arguments.push(format!("-{flag}={}", dir.join(name).display()));
    }
    let flags = [
        "filer.port",
        "filer.port.grpc",
        "master.port",
        "master.port.grpc",
        "volume.port",
        "volume.port.grpc",
        "s3.port.grpc",
    ];
    let free = ports::free(flags.len())?;
    arguments.extend(flags.iter().zip(&free).map(|(flag, address)| format!("-{flag}={}", address.port())));
    let mut process = run("weed", arguments, dir)?;
    wait_until("the filer to make the bucket", START_LIMIT, || {
        process.assert_running()?;
        let (mut filer, mut answer) = (TcpStream::connect((address.ip(), free[0].port()))?, String::new());
        filer.set_read_timeout(Some(START_LIMIT))?;
        write!(filer, "POST /buckets/{BUCKET}/ HTTP/1.0\r\nContent-Length: 0\r\n\r\n")?;
        filer.read_to_string(&mut answer)?;
        ensure!(answer.starts_with("HTTP/1.0 201"), "{answer}");
        Ok(Some(()))
    })?;
    Ok(process)
}
