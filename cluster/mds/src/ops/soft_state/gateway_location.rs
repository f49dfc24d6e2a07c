//! Tells gateways apart by where they run. All that uses one gateway fails with it. Pure.

use spline_rpc::caller::Origin;

/// Most characters of a path that are kept: more than the path of a socket can have.
const PATH_CHARS_MAX: usize = 256;

/// The host of a gateway, and its link socket there.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GatewayLocation {
    /// The name of the host, or else the address from which it calls.
    pub host: String,
    pub link_socket: String,
}

impl GatewayLocation {
    /// The gateway at `link_socket` on the host of a caller.
    pub(crate) fn of(origin: &Origin, link_socket: &str) -> Self {
        let host = match (&origin.host, origin.address) {
            (Some(host), _) => host.name.to_string(),
            (None, Some(address)) => address.to_canonical().to_string(),
            (None, None) => "localhost".to_owned(),
        };
        Self { host, link_socket: link_socket.chars().take(PATH_CHARS_MAX).collect() }
    }
}
