//! Translates between the messages of the metadata server and those of nebd, for `service`.

use crate::exports::Order;
use anyhow::Context;
use spline_export::nvme::{AllowedHost, HostSecret, HostWithSecret, Report, Subsystem};
use spline_rpc::mds as pb;
use std::net::IpAddr;

pub(super) fn order(order: &pb::PortalOrder) -> anyhow::Result<Order> {
    let subsystem = Subsystem {
        nqn: order.nqn.clone(),
        uuid: order.uuid[..].try_into()?,
        volume_id: order.volume_id,
        size_bytes: order.size_bytes,
        block_size: order.block_size,
        portals: order.portals.iter().map(|text| text.parse()).collect::<Result<_, _>>()?,
        portal_number: order.portal_number.try_into()?,
        hosts: order.hosts.iter().map(host).collect::<Result<_, _>>()?,
        hosts_with_secrets: order
            .hosts_with_secrets
            .iter()
            .map(with_secret)
            .collect::<Result<_, _>>()?,
    };
    Ok(Order { volume: order.volume.clone(), subsystem, serve: order.serve })
}

pub(super) fn report(nqn: &str, report: Report) -> pb::PortalReport {
    let Report { serves, holds, obstacle, connected, .. } = report;
    pb::PortalReport { nqn: nqn.to_owned(), serves, holds, obstacle, connected }
}

fn host(host: &pb::NvmeHost) -> anyhow::Result<AllowedHost> {
    let networks = host.networks.iter().map(|text| network(text)).collect::<Result<_, _>>()?;
    Ok(AllowedHost { nqn: host.nqn.clone(), networks })
}

fn with_secret(told: &pb::HostWithSecret) -> anyhow::Result<HostWithSecret> {
    let host = host(told.host.as_ref().context("a secret has no host")?)?;
    Ok(HostWithSecret { host, secret: HostSecret(told.secret[..].try_into()?) })
}

fn network(text: &str) -> anyhow::Result<(IpAddr, u8)> {
    let (address, prefix) = text.split_once('/').with_context(|| format!("no network: {text}"))?;
    Ok((address.parse()?, prefix.parse()?))
}
