//! Servers for S3, on loopback. `SPLINE_S3_SERVER` chooses one: Ceph's `radosgw` (the default) or
//! `seaweedfs`.

use crate::cluster::START_LIMIT;
use crate::{Ceph, Process, Tool, ports, wait_calmly, wait_until};
use anyhow::{Context, bail, ensure};
use serde_json::json;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

/// The one that it has.
pub const BUCKET: &str = "backups";
/// That of its user.
pub const ACCESS_KEY: &str = "spline-test";
/// Likewise.
pub const SECRET_KEY: &str = "spline-test-secret";

/// A server with an empty bucket. It ends when it is dropped.
pub struct Server {
    /// Where it listens.
    pub address: SocketAddr,
    _process: Process,
    _ceph: Option<Ceph>,
    _dir: tempfile::TempDir,
}

impl Server {
    /// Returns when it has the bucket.
    pub fn start() -> anyhow::Result<Self> {
        let (dir, address) = (tempfile::tempdir()?, ports::free(1)?[0]);
        let (process, ceph) = match std::env::var("SPLINE_S3_SERVER").as_deref() {
            Err(_) | Ok("radosgw") => {
                let ceph = Ceph::start(1)?;
                (radosgw(&ceph, dir.path(), address)?, Some(ceph))
            }
            Ok("seaweedfs") => (
                seaweedfs(dir.path(), address).context("SeaweedFS's `weed` must be on PATH")?,
                None,
            ),
            Ok(other) => bail!("use radosgw or seaweedfs: SPLINE_S3_SERVER={other}"),
        };
        wait_until("the S3 server to listen", START_LIMIT, || {
            Ok(Some(TcpStream::connect(address)?))
        })?;
        Ok(Self { address, _process: process, _ceph: ceph, _dir: dir })
    }
}

fn run(program: &str, arguments: Vec<String>, dir: &Path) -> anyhow::Result<Process> {
    let mut process =
        Process::new(program, program.into(), arguments.into_iter().map(Into::into).collect(), dir);
    process.start()?;
    Ok(process)
}

fn radosgw(ceph: &Ceph, dir: &Path, address: SocketAddr) -> anyhow::Result<Process> {
    let config = ceph.config().display().to_string();
    let user = format!(
        "user create --uid spline --display-name spline --access-key {ACCESS_KEY} --secret \
         {SECRET_KEY}"
    );
    Tool::new("radosgw-admin").args(["-c", &config]).args(user.split(' ')).run()?;

    let frontend = format!("--rgw-frontends=beast endpoint={address}");
    let arguments = ["-f", "-c", &config, "-n", "client.admin", &frontend];
    let mut process = run("radosgw", arguments.map(String::from).into(), dir)?;
    wait_calmly("radosgw to make the bucket", START_LIMIT, || {
        process.assert_running()?;
        let put = format!(
            "--fail-with-body --noproxy * -X PUT --aws-sigv4 aws:amz:us-east-1:s3 --user \
             {ACCESS_KEY}:{SECRET_KEY} -H x-amz-content-sha256:UNSIGNED-PAYLOAD \
             http://{address}/{BUCKET}"
        );
        Tool::new("curl").args(put.split(' ')).run().map(Some)
    })?;
    Ok(process)
}

fn seaweedfs(dir: &Path, address: SocketAddr) -> anyhow::Result<Process> {
    let credentials = json!([{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]);
    let identity =
        json!({"name": "spline", "credentials": credentials, "actions": ["Read", "Write", "List"]});
    fs::write(dir.join("s3.json"), json!({"identities": [identity]}).to_string())?;

    let flags = format!(
        "-logtostderr server -ip={0} -ip.bind={0} -master.telemetry=false -master.peers=none \
         -master.volumeSizeLimitMB=256 -volume.max=32 -s3 -s3.port={1} -s3.port.iceberg=0",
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
    arguments.extend(
        flags.iter().zip(&free).map(|(flag, address)| format!("-{flag}={}", address.port())),
    );

    let mut process = run("weed", arguments, dir)?;
    wait_until("the filer to make the bucket", START_LIMIT, || {
        process.assert_running()?;
        let (mut filer, mut answer) =
            (TcpStream::connect((address.ip(), free[0].port()))?, String::new());
        filer.set_read_timeout(Some(START_LIMIT))?;
        write!(filer, "POST /buckets/{BUCKET}/ HTTP/1.0\r\nContent-Length: 0\r\n\r\n")?;
        filer.read_to_string(&mut answer)?;
        ensure!(answer.starts_with("HTTP/1.0 201"), "{answer}");
        Ok(Some(()))
    })?;
    Ok(process)
}
