//! The authority of a single host. Several hosts are in `tests/fault/tests/security`.

use super::{LIMIT, Lab, config};
use futures_util::TryStreamExt;
use spline_rpc::mds::{self as pb, hosts_client::HostsClient, recovery_client::RecoveryClient};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;
use tonic::Code;

async fn hosts(lab: &Lab) -> HostsClient {
    HostsClient::connect(format!("http://{}", lab.mds.address())).await.expect("connects")
}

async fn authority(lab: &Lab, fits: impl Fn(&pb::AuthorityInfo) -> bool) -> pb::AuthorityInfo {
    let mut hosts = hosts(lab).await;
    let asking = async {
        loop {
            match hosts
                .show_authority(pb::ShowAuthorityRequest {})
                .await
                .expect("answers")
                .into_inner()
            {
                info if fits(&info) => return info,
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    tokio::time::timeout(LIMIT, asking).await.expect("in time")
}

#[tokio::test]
async fn the_key_is_in_its_file_and_beside_a_backup_and_nowhere_else() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut lab = Lab::start(config(dir.path())).await;
    lab.lead_all().await;
    let path = dir.path().join("authority.key");
    assert_eq!(path.metadata().expect("exists").permissions().mode() & 0o777, 0o600);
    let file = std::fs::read_to_string(path).expect("reads");
    let line_after =
        |mark| file.split("\\n").skip_while(|line| !line.contains(mark)).nth(1).expect("a block");
    let mut client =
        RecoveryClient::connect(format!("http://{}", lab.mds.address())).await.expect("connects");
    let mut pieces = client.backup(pb::BackupRequest {}).await.expect("answers").into_inner();
    let piece = pieces.try_next().await.expect("arrives").expect("a piece");
    assert_eq!(piece.authority_keys, file.as_bytes());
    let segments = std::fs::read_dir(dir.path().join("raft")).expect("lists").flatten();
    let log =
        segments.filter_map(|entry| std::fs::read(entry.path()).ok()).collect::<Vec<_>>().concat();
    for copy in [piece.data, log, std::fs::read(dir.path().join("meta.redb")).expect("reads")] {
        let copy = String::from_utf8_lossy(&copy);
        assert!(
            copy.contains(line_after("BEGIN CERTIFICATE"))
                && !copy.contains(line_after("BEGIN PRIVATE KEY"))
        );
    }
}

#[tokio::test]
async fn a_new_cluster_is_closed_and_says_why_nobody_can_join_it_on_loopback() {
    let dir = tempfile::tempdir().expect("a directory");
    let lab = Lab::start(config(dir.path())).await;
    let mut hosts = hosts(&lab).await;
    let wrong = pb::OpenClusterRequest { networks: vec!["10.0.0.0/33".into()], seconds: 0 };
    assert_eq!(hosts.open(wrong).await.expect_err("refused").code(), Code::InvalidArgument);
    let list = hosts.list(pb::ListHostsRequest {}).await.expect("lists").into_inner();
    assert_eq!((list.hosts, list.plain), (vec![], Some(pb::PlainNetworks::default())));
    let refused = hosts
        .add(pb::AddHostsRequest { names: vec!["two".into()], ..Default::default() })
        .await
        .expect_err("refused");
    assert!(refused.message().contains("set listen"), "{refused}");
}

#[tokio::test]
async fn a_lost_key_is_put_back_without_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let [path, away] = ["authority.key", "away"].map(|name| dir.path().join(name));
    let lab = Lab::start(config(dir.path())).await;
    let first = authority(&lab, |info| info.has_key).await;
    lab.mds.shutdown().await;
    std::fs::rename(&path, &away).expect("moves");
    let lab = Lab::start(config(dir.path())).await;
    assert_eq!(authority(&lab, |_| true).await.key_missing, [lab.mds.address().to_string()]);
    let refused = hosts(&lab)
        .await
        .order_renewal(pb::OrderRenewalRequest::default())
        .await
        .expect_err("refused");
    assert!(refused.message().contains("lacks the authority's key"), "{refused}");
    std::fs::rename(&away, &path).expect("moves");
    assert_eq!(authority(&lab, |info| info.has_key).await, first);
}
