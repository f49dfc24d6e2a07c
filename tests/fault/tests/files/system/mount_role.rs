//! A host with the role `mount` uses the file systems of its prefix, and reaches nothing else.

use crate::fixture::{shell, spline, start_cluster};
use anyhow::{Context, Result, ensure};
use spline_fault::operator::ensure_refused;
use spline_fileclient::{Admin, Locator, Target};
use spline_harness::network::Namespace;
use spline_harness::{Cluster, FileServer, Mount, ensure_error, metrics, tool};
use spline_rpc::mds::{self as pb, file_systems_client::FileSystemsClient};
use spline_rpc::required_roles::RIGHTS;
use spline_rpc::{channel, raw_message};
use spline_trust::{Role, Settings, Trust};
use spline_wire::Greeting;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Request};

const CONNECT_LIMIT: Duration = Duration::from_secs(30);

#[test]
fn a_host_with_the_role_mount_keeps_to_its_prefix() -> Result<()> {
    let first = Namespace::with_switch()?;
    let second = first.attach(2)?;
    first.within(|| {
        let cluster = start_cluster()?;
        let server = cluster.start_file_server()?;
        for line in ["fs create team/own 1G", "fs create foreign 1G", "snapshot create foreign@s"] {
            spline(&cluster, line)?;
        }
        spline(&cluster, "host add app --role mount --prefix team/")?;
        // As after a token has expired.
        let invited = spline(&cluster, "host add app")?;
        let token = invited[0]["token"].as_str().context("no token")?;
        let trust = cluster.dir().join("app");

        let (mds, chunkservers) = (cluster.mds_address(), chunkservers(&cluster)?);
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
        let find = |name| Locator::find(vec![mds.to_string()], name);
        let foreign = runtime()?.block_on(async {
            install(&cluster.dir().join("trust"))?;
            greet(chunkservers[0]).await.context("a host of the cluster is admitted")?;
            anyhow::Ok([find("foreign").await?.target(), find("foreign@s").await?.target()])
        })?;

        second.within(|| {
            let mut join = cluster.command(&["join", &mds.to_string(), token])?;
            tool::run(join.env("SPLINE_TRUST_DIR", &trust))?;
            mounts_only_its_own(&cluster, &trust)?;

            runtime()?.block_on(async {
                let trust = install(&trust)?;
                let to_mds = channel::connect(trust, &mds.to_string(), Role::Mds, |it| it).await?;
                is_refused_all_other_calls(&to_mds).await?;
                learns_nothing_of(&foreign, &to_mds, &server).await?;
                for address in &chunkservers {
                    ensure_error(greet(*address).await, "role")?;
                }
                Ok(())
            })
        })?;

        let refuses =
            |line: &str, why| ensure_refused(&cluster, &Vec::from_iter(line.split(' ')), why);
        refuses("host add app --role worker", "no other role")?;
        refuses("host add other --role mount --prefix=", "empty")?;
        refuses("cluster open", "host=app")?;

        let count = |name| metrics::sum(server.metrics, &format!("spline_fileserver_{name}_total"));
        ensure!(count("direct_written_bytes")? == 0.0 && count("written_bytes")? > 0.0);
        Ok(())
    })
}

fn chunkservers(cluster: &Cluster) -> Result<Vec<SocketAddr>> {
    let status = spline(cluster, "cluster status")?;
    let all = status["chunkservers"].as_array().context("no chunkservers")?;
    all.iter().map(|it| Ok(it["address"].as_str().context("no address")?.parse()?)).collect()
}

fn install(dir: &Path) -> Result<Trust> {
    spline_trust::install(Trust::open(Settings { dir: Some(dir.into()), ..Settings::default() })?);
    Ok(spline_trust::current())
}

/// Every request to a chunkserver needs a connection that has passed this.
async fn greet(chunkserver: SocketAddr) -> Result<()> {
    spline_wire::connect(chunkserver, Role::Chunkserver, &Greeting::default(), CONNECT_LIMIT)
        .await?;
    Ok(())
}

fn mounts_only_its_own(cluster: &Cluster, trust: &Path) -> Result<()> {
    let trust = format!("trust_dir={}", trust.display());
    let own = Mount::new(cluster, "team/own", "app", &[&trust])?;
    let large = "seq 500000 | dd of=file bs=1M iflag=fullblock conv=fsync
                 dd if=file iflag=direct bs=1M | cmp - <(seq 500000)";
    shell(own.path(), large)?;

    for name in ["foreign", "foreign@s"] {
        ensure_error(Mount::new(cluster, name, "app", &[&trust]), "team/")?;
    }
    own.unmount()
}

/// The request is no valid message, so a call that is allowed ends in the decoder.
async fn is_refused_all_other_calls(mds: &Channel) -> Result<()> {
    let calls = RIGHTS.iter().filter(|it| it.call.starts_with("spline.mds.") && !it.is_for_mounts);
    for call in calls.map(|right| right.call).filter(|call| !call.ends_with("Hosts/Join")) {
        let answer = raw_message::send(mds.clone(), call, Request::new(vec![0xff].into())).await;
        let status = answer.err().context("it was served")?;
        ensure!(status.code() == Code::PermissionDenied, "{call}: {status}");
    }
    Ok(())
}

/// Every request to a file server needs a connection that names the file system.
async fn learns_nothing_of(foreign: &[Target], mds: &Channel, server: &FileServer) -> Result<()> {
    let mut mds = FileSystemsClient::new(mds.clone());
    let listed = mds.list(pb::ListFileSystemsRequest::default()).await?.into_inner().file_systems;
    ensure!(listed.iter().map(|it| &it.name).eq(["team/own"]), "{listed:?}");

    let name = || "foreign".to_owned();
    let mut answers = vec![
        mds.list(pb::ListFileSystemsRequest { name: name(), after: "".into() }).await.map(drop),
        mds.inspect(pb::InspectFileSystemRequest { name: name() }).await.map(drop),
        mds.list_quotas(pb::ListDirectoryQuotasRequest { name: name(), after: 0 }).await.map(drop),
    ];
    for target in foreign {
        let (volume_id, snapshot_era) = (target.volume, target.snapshot.unwrap_or(0));
        let by_id = pb::LocateFileSystemRequest { volume_id, snapshot_era, ..Default::default() };
        let refusal = mds.locate(by_id).await.err().context("it was located")?;
        ensure!(!refusal.message().contains("foreign"), "{refusal}");
        answers.push(Err(refusal));

        let connected = Admin::connect_to(server.address, target.clone()).await;
        let refusal = connected.err().context("the file server admits it")?.to_string();
        ensure!(refusal.contains("refuse") && !refusal.contains("foreign"), "{refusal}");
    }

    for answer in answers {
        let status = answer.err().context("it was served")?;
        ensure!(matches!(status.code(), Code::PermissionDenied | Code::NotFound), "{status}");
    }
    Ok(())
}
