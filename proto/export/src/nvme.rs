//! The messages between a portal of NVMe over TCP and the confined nebds that it starts.
//!
//! | process | command | gets | says |
//! |---|---|---|---|
//! | listener | `spline-nebd --nvme listener` | [`ListenerOrder`] | [`Arrival`] |
//! | each export | `spline-nebd --nvme subsystem --volume NAME` | [`SubsystemOrder`] | [`Report`] |
//!
//! Standard input is a socket of the type SEQPACKET, and each packet is one message. A nebd ends
//! when that socket is closed. Versions, newest first:
//!
//! 1: the byte 1, then the message as JSON. Unknown fields are skipped.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{IpAddr, SocketAddr};

const VERSION: u8 = 1;
/// Bytes of the longest packet: enough for 64 hosts with 16 networks each.
pub const MESSAGE_BYTES_MAX: usize = 128 << 10;

/// An export: one subsystem with one namespace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Subsystem {
    /// Its NVMe qualified name.
    pub nqn: String,
    /// That of the namespace.
    pub uuid: [u8; 16],
    /// The id of the volume. No other volume of that name is served.
    pub volume_id: u64,
    /// The size of the volume.
    pub size_bytes: u64,
    /// 512 or 4096 bytes.
    pub block_size: u32,
    /// All its portals.
    pub portals: Vec<SocketAddr>,
    /// Below 8, and different at each of them, because the ids of their controllers must differ.
    pub portal_number: u8,
    /// Who may discover it and connect.
    pub hosts: Vec<AllowedHost>,
    /// Likewise, but each must prove that it has its secret. A nebd that does not know this field
    /// refuses them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts_with_secrets: Vec<HostWithSecret>,
}

/// An initiator that authenticates.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HostWithSecret {
    /// Who it is.
    pub host: AllowedHost,
    /// Its key for DH-HMAC-CHAP.
    pub secret: HostSecret,
}

/// The secret of an initiator. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostSecret(pub [u8; 32]);

impl std::fmt::Debug for HostSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HostSecret(..)")
    }
}

/// An initiator.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AllowedHost {
    /// Its host NQN.
    pub nqn: String,
    /// From where it may come: addresses, each with the length of its prefix.
    pub networks: Vec<(IpAddr, u8)>,
}

/// From the portal to its listener.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ListenerOrder {
    /// Accept connections from the listening socket that comes with this. Sent after the known
    /// subsystems, because an initiator that is refused may never come back.
    Listen,
    /// Add a subsystem, or replace the one with this NQN.
    Set(Subsystem),
    /// Remove the subsystem with this NQN.
    Remove(String),
}

/// A connection whose Connect command is read but not answered. Its socket comes with this.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Arrival {
    /// The subsystem that it asks for.
    pub nqn: String,
    /// All that the initiator has sent. The subsystem checks it again.
    pub received: Vec<u8>,
}

/// From the portal to the nebd of one export.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SubsystemOrder {
    /// The first order, and repeated at will. Each is answered with a [`Report`].
    Set {
        /// Hosts that it does not list any more are disconnected.
        subsystem: Subsystem,
        /// Open the volume as soon as no other gateway has it, or else give it back.
        serve: bool,
    },
    /// Serve the connection that comes with this.
    Connect(Arrival),
}

/// The state of an export at one portal. Also sent whenever `serves` or `holds` changes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// Requests reach the gateway.
    pub serves: bool,
    /// It has the volume, or tries to get it.
    pub holds: bool,
    /// Why it does not serve although it should; otherwise empty.
    pub obstacle: String,
    /// The NQNs of the connected hosts.
    pub connected: Vec<String>,
    /// Commands that have gone to the gateway, since the start of the process.
    pub commands: u64,
    /// Those of them that have failed.
    pub failed_commands: u64,
    /// Connections that were closed because they broke the protocol.
    pub protocol_errors: u64,
    /// Connections whose hosts have failed to prove that they have their secret.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub failed_authentications: u64,
}

impl Subsystem {
    /// Whether this host may connect from this address.
    pub fn allows(&self, host_nqn: &str, address: IpAddr) -> bool {
        let contains = |(network, prefix): &(IpAddr, u8)| {
            let equal_bits = match (network, address.to_canonical()) {
                (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
                (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
                _ => return false,
            };
            equal_bits >= u32::from(*prefix)
        };
        let mut all = self.hosts.iter().chain(self.hosts_with_secrets.iter().map(|it| &it.host));
        all.any(|host| host.nqn == host_nqn && host.networks.iter().any(contains))
    }

    /// The secret that this host must prove to have.
    pub fn secret_of(&self, host_nqn: &str) -> Option<&HostSecret> {
        self.hosts_with_secrets.iter().find(|it| it.host.nqn == host_nqn).map(|it| &it.secret)
    }

    /// The same for the listener, which faces strangers and authenticates nobody.
    #[must_use]
    pub fn without_secrets(mut self) -> Self {
        self.hosts.extend(self.hosts_with_secrets.drain(..).map(|it| it.host));
        self
    }
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The packet of a message.
///
/// # Errors
/// If it is too long.
pub fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut packet = vec![VERSION];
    serde_json::to_writer(&mut packet, message)?;
    if packet.len() > MESSAGE_BYTES_MAX {
        return Err(io::Error::other(format!("message is too long: bytes={}", packet.len())));
    }
    Ok(packet)
}

/// The message of a packet.
///
/// # Errors
/// If it is none, or of an unknown version.
pub fn decode<T: DeserializeOwned>(packet: &[u8]) -> io::Result<T> {
    match packet.split_first() {
        Some((&VERSION, json)) => Ok(serde_json::from_slice(json)?),
        _ => Err(io::Error::other(format!(
            "spline-nvme and spline-nebd are of different builds, restart spline-nvme: \
             version={:?} known={VERSION}",
            packet.first()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SET: &str = concat!(
        "\x01",
        r#"{"set":{"nqn":"s","uuid":[0,0,0,0,0,0,0,0,0,0,0,0,0,0,0,7],"volume_id":3,"#,
        r#""size_bytes":4096,"block_size":512,"portals":["192.0.2.1:4420"],"portal_number":0,"#,
        r#""hosts":[{"nqn":"h","networks":[["192.0.2.0",25],["2001:db8::1",128]]}]}}"#
    );

    #[test]
    fn golden_packet() {
        let order: ListenerOrder = decode(SET.as_bytes()).expect("is known");
        assert_eq!(encode(&order).expect("fits"), SET.as_bytes());
        let unknown = decode::<ListenerOrder>(b"\x02\"listen\"").expect_err("is newer");
        assert!(unknown.to_string().contains("different builds"), "{unknown}");
    }

    #[test]
    fn a_host_needs_its_name_and_one_of_its_networks() {
        let Ok(ListenerOrder::Set(subsystem)) = decode(SET.as_bytes()) else { panic!("is one") };
        let allows = |nqn, address: &str| subsystem.allows(nqn, address.parse().expect(address));
        assert!(
            ["192.0.2.127", "::ffff:192.0.2.9", "2001:db8::1"].iter().all(|it| allows("h", it))
        );
        assert!(!["192.0.2.128", "2001:db8::2"].iter().any(|it| allows("h", it)));
        assert!(!allows("other", "192.0.2.1"));
    }
}
