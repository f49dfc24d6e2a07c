//! A range of addresses, such as `10.0.0.0/24`. Pure.

use crate::TrustError;
use crate::encoding::serde_as_text;
use ipnet::IpNet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// The addresses that share a prefix. An address alone is a network of one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Network(IpNet);

impl Network {
    /// `0.0.0.0/0` and `::/0`.
    pub const EVERYTHING: [Self; 2] = [
        Self(IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0)),
        Self(IpNet::new_assert(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0)),
    ];

    /// Whether the address is in it. An IPv4 address within IPv6 counts as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Network {
    type Err = TrustError;

    fn from_str(text: &str) -> Result<Self, TrustError> {
        // The parser of `IpNet` wants a prefix, and leaves an IPv4 address within IPv6 as it is.
        let parse = || {
            let mut parts = text.splitn(2, '/');
            let address = parts.next()?.parse::<IpAddr>().ok()?.to_canonical();
            match parts.next() {
                Some(prefix) => IpNet::new(address, prefix.parse().ok()?).ok(),
                None => Some(address.into()),
            }
        };
        parse().map(Self).ok_or_else(|| {
            TrustError::Invalid(format!(
                "not a network: {text:?}; write it like 10.0.0.0/24 or fd00::/64"
            ))
        })
    }
}
serde_as_text!(Network);
