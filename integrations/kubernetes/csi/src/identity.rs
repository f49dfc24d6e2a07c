//! CSI's Identity service.

use crate::status::Answer;
use spline_rpc::csi::{self as pb, Empty};
use spline_rpc::router::Router;
use tonic::{Request, Response};

const CONTROLLER_SERVICE: i32 = 1;
const GROUP_CONTROLLER_SERVICE: i32 = 3;
const ONLINE_EXPANSION: i32 = 1;

/// Says what the driver is. All its processes say the same.
#[derive(Debug)]
pub struct Identity;

#[allow(clippy::unused_async, reason = "a router takes async handlers")]
impl Identity {
    pub(crate) fn router() -> Router<Self> {
        Router::new(Self)
            .route(pb::identity::GetPluginInfo, Self::get_plugin_info)
            .route(pb::identity::GetPluginCapabilities, Self::get_plugin_capabilities)
            .route(pb::identity::Probe, Self::probe)
    }

    async fn get_plugin_info(&self, _: Request<Empty>) -> Answer<pb::PluginInfo> {
        let (name, vendor_version) = (crate::DRIVER.into(), spline_process::VERSION.into());
        Ok(Response::new(pb::PluginInfo { name, vendor_version }))
    }

    async fn get_plugin_capabilities(&self, _: Request<Empty>) -> Answer<pb::PluginCapabilities> {
        let kind = |number| Some(pb::CapabilityKind { number });
        let service =
            |number| pb::PluginCapability { service: kind(number), volume_expansion: None };
        let capabilities = vec![
            service(CONTROLLER_SERVICE),
            service(GROUP_CONTROLLER_SERVICE),
            pb::PluginCapability { service: None, volume_expansion: kind(ONLINE_EXPANSION) },
        ];
        Ok(Response::new(pb::PluginCapabilities { capabilities }))
    }

    /// A restart would not bring the cluster back, so this does not ask it.
    async fn probe(&self, _: Request<Empty>) -> Answer<Empty> {
        Ok(Response::new(Empty {}))
    }
}

/// The answer of a service that has the capabilities with these numbers.
pub(crate) fn capabilities(numbers: &[i32]) -> Response<pb::Capabilities> {
    let one = |number: &i32| pb::Capability { rpc: Some(pb::CapabilityKind { number: *number }) };
    Response::new(pb::Capabilities { capabilities: numbers.iter().map(one).collect() })
}
