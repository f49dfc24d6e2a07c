//! The devices and mounts of a node, as lists. Any of its steps can be made to fail.

use spline_csi::node::{FileSystem, Mount, Mounter};
use spline_nbd_device::Device;
use spline_rpc::devices::devices as methods;
use spline_rpc::devices::{DeviceHealth, DeviceRequest, DeviceState, ReplicaHealth};
use spline_rpc::router::Router;
use spline_rpc::server::Service;
use spline_types::ByteSize;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::{Mutex, MutexGuard};
use tonic::{Request, Response, Status};

type Answer<T> = Result<Response<T>, Status>;

#[derive(Default, Debug)]
pub(crate) struct Machine(Mutex<State>);

#[derive(Default, Debug)]
pub(crate) struct State {
    pub(crate) devices: BTreeMap<String, Device>,
    pub(crate) mounts: Vec<Mount>,
    /// By volume.
    pub(crate) file_systems: BTreeMap<String, String>,
    pub(crate) formats: usize,
    pub(crate) growths: usize,
    pub(crate) size: u64,
    pub(crate) is_fenced: bool,
    /// `None`: the cluster does not answer.
    pub(crate) replicas: Option<ReplicaHealth>,
    /// Counts down before and after each change. At 0, the call ends there.
    pub(crate) fails_in: Option<usize>,
}

impl State {
    fn volume(&self, device: Device) -> String {
        let found = self.devices.iter().find(|(_, known)| **known == device);
        found.expect("a mapped device").0.clone()
    }

    fn may_fail(&mut self) -> Result<(), Status> {
        let fails = self.fails_in == Some(0);
        self.fails_in = self.fails_in.and_then(|left| left.checked_sub(1));
        if fails { Err(Status::internal("interrupted")) } else { Ok(()) }
    }
}

impl Machine {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no panic")
    }

    fn change(&self, change: impl FnOnce(&mut State)) -> Result<(), Status> {
        let mut state = self.state();
        state.may_fail()?;
        change(&mut state);
        state.may_fail()
    }

    fn answer(&self, volume: &str) -> Answer<DeviceState> {
        let state = self.state();
        let path = state.devices.get(volume).map(ToString::to_string).unwrap_or_default();
        let health = if state.is_fenced { DeviceHealth::Fenced } else { DeviceHealth::Serving };
        Ok(Response::new(DeviceState { path, health: health.into() }))
    }
}

#[allow(clippy::unused_async, reason = "a router takes async handlers")]
impl Machine {
    /// Serves the calls of `Devices`.
    pub(crate) fn devices(self: &Arc<Self>) -> Service {
        Router::<Self>::new(Arc::clone(self))
            .route(methods::Map, Self::map)
            .route(methods::Unmap, Self::unmap)
            .route(methods::Inspect, Self::inspect)
            .route(methods::Replicas, Self::replicas)
            .into_service()
    }

    async fn map(&self, request: Request<DeviceRequest>) -> Answer<DeviceState> {
        let volume = request.into_inner().volume;
        self.change(|state| {
            let free = (0..).map(Device).find(|it| !state.devices.values().any(|used| used == it));
            state.devices.entry(volume.clone()).or_insert(free.expect("a number"));
        })?;
        self.answer(&volume)
    }

    async fn unmap(&self, request: Request<DeviceRequest>) -> Answer<DeviceState> {
        let volume = request.into_inner().volume;
        self.change(|state| {
            let device = state.devices.remove(&volume);
            assert!(state.mounts.iter().all(|mount| Some(mount.device) != device), "still mounted");
            state.is_fenced = false;
        })?;
        self.answer(&volume)
    }

    async fn inspect(&self, request: Request<DeviceRequest>) -> Answer<DeviceState> {
        self.answer(&request.get_ref().volume)
    }

    async fn replicas(&self, _: Request<DeviceRequest>) -> Answer<ReplicaHealth> {
        self.state().replicas.clone().map(Response::new).ok_or(Status::unavailable("no leader"))
    }
}

fn mount(device: Device, file_system: Option<String>, at: &Path) -> Mount {
    assert_eq!(at.is_dir(), file_system.is_some(), "{}", at.display());
    Mount { path: at.into(), device, file_system, is_read_only: false, is_aborted: false }
}

#[tonic::async_trait]
impl Mounter for Machine {
    fn mounts(&self) -> Result<Vec<Mount>, Status> {
        Ok(self.state().mounts.clone())
    }

    fn size(&self, _: Device) -> ByteSize {
        ByteSize(self.state().size)
    }

    async fn probe(&self, device: Device) -> Result<Option<String>, Status> {
        let state = self.state();
        Ok(state.file_systems.get(&state.volume(device)).cloned())
    }

    async fn format(&self, device: Device, kind: FileSystem) -> Result<(), Status> {
        self.change(|state| {
            state.formats += 1;
            state.file_systems.insert(state.volume(device), kind.as_str().into());
        })
    }

    async fn mount(
        &self,
        device: Device,
        kind: FileSystem,
        _: &[String],
        at: &Path,
    ) -> Result<(), Status> {
        self.change(|state| state.mounts.push(mount(device, Some(kind.as_str().into()), at)))
    }

    async fn bind(&self, source: &Path, at: &Path) -> Result<(), Status> {
        self.change(|state| {
            let bound = match state.mounts.iter().find(|mount| mount.path == source) {
                Some(staged) => mount(staged.device, staged.file_system.clone(), at),
                None => mount(source.to_string_lossy().parse().expect("a device"), None, at),
            };
            state.mounts.push(bound);
        })
    }

    async fn make_read_only(&self, at: &Path) -> Result<(), Status> {
        self.change(|state| {
            state.mounts.iter_mut().find(|it| it.path == at).expect("a mount").is_read_only = true;
        })
    }

    async fn unmount(&self, at: &Path) -> Result<(), Status> {
        self.change(|state| {
            let newest = state.mounts.iter().rposition(|mount| mount.path == at);
            state.mounts.remove(newest.expect("a mount"));
        })
    }

    async fn grow(&self, _: Device, _: FileSystem, _: &Path) -> Result<(), Status> {
        self.change(|state| state.growths += 1)
    }
}
