//! etcd, the API server, the controller manager and the scheduler, in the namespace of the switch.

use super::scripts;
use crate::{Process, Tool};
use std::path::Path;

/// Each program with its flags. A dot at the start of a value is the cluster's directory.
const SERVERS: [&str; 2] = [
    "etcd --data-dir=./etcd --unsafe-no-fsync",
    // The watch cache needs a newer etcd than conda-forge has.
    "kube-apiserver --etcd-servers=http://127.0.0.1:2379 --watch-cache=false \
     --advertise-address=192.0.2.1 --secure-port=443 --service-cluster-ip-range=10.96.0.0/24 \
     --tls-cert-file=./tls.crt --tls-private-key-file=./tls.key --token-auth-file=./tokens \
     --authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction --allow-privileged \
     --service-account-key-file=./tls.crt --service-account-signing-key-file=./tls.key \
     --service-account-issuer=https://kubernetes.default.svc \
     --kubelet-preferred-address-types=InternalIP",
];
const CONTROLLERS: [&str; 2] = [
    "kube-controller-manager --kubeconfig=./kubeconfig --leader-elect=false --secure-port=0 \
     --root-ca-file=./ca.crt --service-account-private-key-file=./tls.key \
     --flex-volume-plugin-dir=./flex --kube-api-qps=100 --kube-api-burst=100",
    "kube-scheduler --kubeconfig=./kubeconfig --leader-elect=false --secure-port=0",
];

/// The processes. Dropping it kills them.
#[derive(Debug)]
pub(super) struct ControlPlane {
    servers: Vec<Process>,
    controllers: Vec<Process>,
}

impl ControlPlane {
    /// Writes keys and `kubeconfig` into `dir`, and starts etcd and the API server.
    pub(super) fn start(dir: &Path) -> anyhow::Result<Self> {
        Tool::new("sh").args([scripts::path("control_plane.sh")]).within(dir).run()?;

        let mut servers = Vec::from(SERVERS.map(|line| process(line, dir)));
        servers.iter_mut().try_for_each(Process::start)?;
        Ok(Self { servers, controllers: CONTROLLERS.map(|line| process(line, dir)).into() })
    }

    /// Starts the others, which give up if the API server is not ready.
    pub(super) fn start_controllers(&mut self) -> anyhow::Result<()> {
        self.controllers.iter_mut().try_for_each(Process::start)
    }

    /// Fails if etcd or the API server has ended.
    pub(super) fn assert_running(&mut self) -> anyhow::Result<()> {
        self.servers.iter_mut().try_for_each(Process::assert_running)
    }

    /// The ends of the logs.
    pub(super) fn logs(&self) -> String {
        let all = self.servers.iter().chain(&self.controllers);
        all.map(Process::titled_log).collect()
    }
}

fn process(line: &str, dir: &Path) -> Process {
    let (program, flags) = line.split_once(' ').unwrap_or((line, ""));
    let in_dir = format!("={}/", dir.display());
    let flags = flags.split(' ').map(|flag| flag.replace("=./", &in_dir).into()).collect();
    Process::new(program, program.into(), flags, dir)
}
