//! A range of addresses, such as `10.0.0.0/24`. Pure.

use crate::TrustError;
use crate::text::serde_as_text;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// The addresses that share a prefix. An address alone is a network of one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Network {
    address: IpAddr,
    prefix: u32,
}

impl Network {
    /// `0.0.0.0/0` and `::/0`.
    pub const EVERYTHING: [Self; 2] = [
        Self { address: IpAddr::V4(Ipv4Addr::UNSPECIFIED), prefix: 0 },
        Self { address: IpAddr::V6(Ipv6Addr::UNSPECIFIED), prefix: 0 },
    ];

    /// Whether the address is in it. An IPv4 address within IPv6 counts as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        match (self.address, address.to_canonical()) {
            (IpAddr::V4(own), IpAddr::V4(other)) => {
                (own.to_bits() ^ other.to_bits()).leading_zeros() >= self.prefix
            }
            (IpAddr::V6(own), IpAddr::V6(other)) => {
                (own.to_bits() ^ other.to_bits()).leading_zeros() >= self.prefix
            }
            _ => false,
        }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

impl FromStr for Network {
    type Err = TrustError;

    fn from_str(text: &str) -> Result<Self, TrustError> {
        let parse = || {
            let mut parts = text.splitn(2, '/');
            let address = parts.next()?.parse::<IpAddr>().ok()?.to_canonical();
            let bits = if address.is_ipv4() { Ipv4Addr::BITS } else { Ipv6Addr::BITS };
            let prefix = parts.next().map_or(Ok(bits), str::parse).ok()?;
            (prefix <= bits).then_some(Self { address, prefix })
        };
        parse().ok_or_else(|| {
            TrustError::Invalid(format!(
                "not a network: {text:?}; write it like 10.0.0.0/24 or fd00::/64"
            ))
        })
    }
}
serde_as_text!(Network);
