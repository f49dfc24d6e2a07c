//! The authority of a single host. Several hosts are in `tests/fault/tests/security`.

use super::{LIMIT, Lab, config, unmet};
use futures_util::TryStreamExt;
use spline_rpc::mds::{self as pb, hosts_client::HostsClient, recovery_client::RecoveryClient};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;
use tonic::Code;

fn hosts(lab: &Lab) -> HostsClient {
    HostsClient::new(lab.channel.clone())
}

async fn authority(lab: &Lab, fits: impl Fn(&pb::AuthorityInfo) -> bool) -> pb::AuthorityInfo {
    let mut hosts = hosts(lab);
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
    let mut lab = Lab::new().await;
    lab.lead_all().await;
    let path = lab.dir.path().join("authority.key");
    assert_eq!(path.metadata().expect("exists").permissions().mode() & 0o777, 0o600);
    let file = std::fs::read_to_string(path).expect("reads");
    let line_after =
        |mark| file.split("\\n").skip_while(|line| !line.contains(mark)).nth(1).expect("a block");
    let mut client = RecoveryClient::new(lab.channel.clone());
    let mut pieces = client.backup(pb::BackupRequest {}).await.expect("answers").into_inner();
    let piece = pieces.try_next().await.expect("arrives").expect("a piece");
    assert_eq!(piece.authority_keys, file.as_bytes());
    let segments = std::fs::read_dir(lab.dir.path().join("raft")).expect("lists").flatten();
    let log =
        segments.filter_map(|entry| std::fs::read(entry.path()).ok()).collect::<Vec<_>>().concat();
    for copy in [piece.data, log, std::fs::read(lab.dir.path().join("meta.redb")).expect("reads")] {
        let copy = String::from_utf8_lossy(&copy);
        assert!(
            copy.contains(line_after("BEGIN CERTIFICATE"))
                && !copy.contains(line_after("BEGIN PRIVATE KEY"))
        );
    }
}

#[tokio::test]
async fn a_new_cluster_is_closed_and_says_why_nobody_can_join_it_on_loopback() {
    let lab = Lab::new().await;
    let mut hosts = hosts(&lab);
    let wrong = pb::OpenClusterRequest { networks: vec!["10.0.0.0/33".into()], seconds: 0 };
    assert_eq!(hosts.open(wrong).await.expect_err("refused").code(), Code::InvalidArgument);
    let list = hosts.list(pb::ListHostsRequest {}).await.expect("lists").into_inner();
    assert_eq!((list.hosts, list.plain), (vec![], Some(pb::PlainNetworks::default())));
    let two = pb::AddHostsRequest { names: vec!["two".into()], ..Default::default() };
    unmet(hosts.add(two).await, "set listen");
}

#[tokio::test]
async fn a_lost_key_is_put_back_without_a_restart() {
    let lab = Lab::new().await;
    let [path, away] = ["authority.key", "away"].map(|name| lab.dir.path().join(name));
    let first = authority(&lab, |info| info.has_key).await;
    let dir = lab.stop().await;
    std::fs::rename(&path, &away).expect("moves");
    let lab = Lab::start(dir, config()).await;
    assert_eq!(authority(&lab, |_| true).await.key_missing, [lab.mds.address().to_string()]);
    let renewal = hosts(&lab).order_renewal(pb::OrderRenewalRequest::default()).await;
    unmet(renewal, "lacks the authority's key");
    std::fs::rename(&away, &path).expect("moves");
    assert_eq!(authority(&lab, |info| info.has_key).await, first);
}
