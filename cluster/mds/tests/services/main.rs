//! The three services over a real loopback socket, against a real raft group and real tables.
//! Chunkservers are played by heartbeats: what they say is all that the metadata server knows of
//! them.

mod authority;
mod chunkservers;
mod heartbeats;
mod nvme;
mod restarts;
mod sessions;
mod snapshots;
mod tasks;
mod volumes;

use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use spline_mds::{Config, Mds};
use spline_rpc::cluster_id::ClusterId;
use spline_rpc::mds as pb;
use spline_rpc::mds::cluster_client::ClusterClient;
use spline_rpc::mds::sessions_client::SessionsClient;
use spline_rpc::mds::volumes_client::VolumesClient;
use std::path::Path;
use std::time::{Duration, Instant};
use tonic::Code;
use tonic::transport::Channel;

/// Time limit for a condition on a busy machine.
const LIMIT: Duration = Duration::from_secs(30);
const GIB: u64 = 1 << 30;

struct Lab {
    mds: Mds,
    registry: Registry,
    volumes: VolumesClient,
    sessions: SessionsClient,
    cluster: ClusterClient,
}

fn config(dir: &Path) -> Config {
    Config {
        admin_socket: "".into(),
        data_dir: dir.to_path_buf(),
        listen: ([127, 0, 0, 1], 0).into(),
        copysets: 12,
        lease: Duration::from_secs(2),
        heartbeat: Duration::from_millis(500),
        down_after: Duration::from_secs(60),
        ..Config::default()
    }
}

impl Lab {
    async fn start(config: Config) -> Self {
        let mut registry = Registry::default();
        let mds = Mds::start(config, &mut registry).await.expect("starts");
        let endpoint = format!("http://{}", mds.address());
        let channel =
            Channel::from_shared(endpoint).expect("address").connect().await.expect("connects");
        Self {
            mds,
            registry,
            volumes: VolumesClient::new(channel.clone()),
            sessions: SessionsClient::new(channel.clone()),
            cluster: ClusterClient::new(channel),
        }
    }

    async fn create(&mut self, name: &str, size_bytes: u64) -> Result<pb::Volume, Code> {
        let request =
            pb::CreateVolumeRequest { name: name.into(), size_bytes, ..Default::default() };
        self.volumes
            .create(request)
            .await
            .map(tonic::Response::into_inner)
            .map_err(|status| status.code())
    }

    async fn get(&mut self, name: &str) -> Result<pb::Volume, Code> {
        let request = pb::GetVolumeRequest { name: name.into() };
        self.volumes
            .get(request)
            .await
            .map(tonic::Response::into_inner)
            .map_err(|status| status.code())
    }

    async fn open(
        &mut self,
        volume: &str,
        gateway: &str,
        force: bool,
    ) -> Result<pb::OpenSessionReply, Code> {
        let request = pb::OpenSessionRequest {
            volume: volume.into(),
            gateway: gateway.into(),
            force,
            ..Default::default()
        };
        self.sessions
            .open(request)
            .await
            .map(tonic::Response::into_inner)
            .map_err(|status| status.code())
    }

    /// Opens `volume` if it has this id.
    async fn open_known(
        &mut self,
        volume: &str,
        id: u64,
    ) -> Result<pb::OpenSessionReply, tonic::Status> {
        let (volume, gateway) = (volume.into(), "g".into());
        let request =
            pb::OpenSessionRequest { volume, gateway, known_id: Some(id), ..Default::default() };
        self.sessions.open(request).await.map(tonic::Response::into_inner)
    }

    /// Opens a volume to resume a session. Returns the new session, and since when its run lasts.
    async fn resume(
        &mut self,
        volume: &str,
        gateway: &str,
        epoch: u64,
    ) -> Result<(u64, u64), String> {
        let request = pb::OpenSessionRequest {
            volume: volume.into(),
            gateway: gateway.into(),
            resumed_epoch: Some(epoch),
            ..Default::default()
        };
        let reply = self.sessions.open(request).await.map_err(|status| {
            assert_eq!(status.code(), Code::FailedPrecondition);
            status.message().to_owned()
        })?;
        let reply = reply.into_inner();
        Ok((reply.epoch, reply.run_since))
    }

    /// Opens a volume as the successor of a session.
    async fn follow(&mut self, volume: &str, gateway: &str, newest: u64) -> Result<u64, Code> {
        let (volume, gateway) = (volume.into(), gateway.into());
        let request = pb::OpenSessionRequest {
            volume,
            gateway,
            newest_epoch: Some(newest),
            ..Default::default()
        };
        let reply = self.sessions.open(request).await.map_err(|status| status.code())?;
        Ok(reply.into_inner().epoch)
    }

    async fn renew(&mut self, gateway: &str, volume_id: u64, epoch: u64) -> pb::RenewedSession {
        let sessions = vec![pb::SessionRef { volume_id, epoch }];
        let request = pb::RenewSessionsRequest {
            gateway: gateway.into(),
            sessions,
            place: None,
            ..Default::default()
        };
        let renewed =
            self.sessions.renew(request).await.expect("renews").into_inner().sessions.remove(0);
        assert_eq!(
            (renewed.volume_id, renewed.epoch),
            (volume_id, epoch),
            "it says which one it judges"
        );
        renewed
    }

    async fn allocate(&mut self, volume_id: u64, epoch: u64, index: u32) -> Result<Vec<u32>, Code> {
        let request = pb::AllocateSegmentRequest { volume_id, epoch, index };
        let reply = self.sessions.allocate_segment(request).await;
        reply.map(|segment| segment.into_inner().copysets).map_err(|status| status.code())
    }

    async fn register(&mut self, store: &str, port: u16, zone: &str) -> u32 {
        self.try_register(store, port, zone, 1000).await.expect("registers")
    }

    async fn try_register(
        &mut self,
        store: &str,
        port: u16,
        zone: &str,
        election_max_ms: u64,
    ) -> Result<u32, tonic::Status> {
        let request = pb::RegisterRequest {
            address: format!("127.0.0.1:{port}"),
            zone: zone.into(),
            store_uuid: store.into(),
            election_max_ms,
            ..Default::default()
        };
        Ok(self.cluster.register(request).await?.into_inner().chunkserver_id)
    }

    async fn heartbeat(
        &mut self,
        id: u32,
        port: u16,
        copysets: Vec<pb::CopysetReport>,
    ) -> pb::HeartbeatReply {
        self.try_heartbeat(id, port, copysets).await.expect("is taken")
    }

    async fn try_heartbeat(
        &mut self,
        chunkserver_id: u32,
        port: u16,
        copysets: Vec<pb::CopysetReport>,
    ) -> Result<pb::HeartbeatReply, Code> {
        let request = pb::HeartbeatRequest {
            chunkserver_id,
            address: format!("127.0.0.1:{port}"),
            capacity_bytes: 100 * GIB,
            copysets,
            ..Default::default()
        };
        self.cluster
            .heartbeat(request)
            .await
            .map(tonic::Response::into_inner)
            .map_err(|status| status.code())
    }

    /// Registers chunkservers 1 to 3. The first member of each copyset reports that it leads.
    async fn lead_all(&mut self) {
        for (id, port) in [(1, 7001), (2, 7002), (3, 7003)] {
            assert_eq!(self.register(&format!("store{id}"), port, &format!("z{id}")).await, id);
        }
        for (id, port) in [(1, 7001), (2, 7002), (3, 7003)] {
            let asked = self.heartbeat(id, port, Vec::new()).await;
            let own = asked
                .assignments
                .iter()
                .filter(|assignment| assignment.members[0] == u64::from(id));
            let reports =
                own.map(|assignment| leads(assignment.id, 1, &assignment.members)).collect();
            self.heartbeat(id, port, reports).await;
        }
    }
}

fn leads(id: u32, term: u64, members: &[u64]) -> pb::CopysetReport {
    pb::CopysetReport {
        id,
        leader: true,
        term,
        applied_index: term,
        members: members.to_vec(),
        ..Default::default()
    }
}
