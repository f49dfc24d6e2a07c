//! The call by which a host joins. It has connections of its own: the token goes only to a server
//! that has shown the token's authority.

use crate::connection;
use crate::error::{Error, Result};
use anyhow::bail;
use spline_rpc::fault::cause_of;
use spline_rpc::mds as pb;
use spline_rpc::mds::hosts_client::HostsClient;
use spline_rpc::metadata_leader::{is_passing, servers_in};
use spline_trust::{Certificate, Credentials, HostKey, PublicKey, Token};
use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tonic::{Code, Status};

/// Longest time for one server, which gives a caller without a certificate only seconds.
const SERVER_LIMIT: Duration = Duration::from_secs(5);
/// How long to repeat the call while servers answer. That covers an election, and 300 hosts that
/// join at once.
const JOIN_LIMIT: Duration = Duration::from_secs(30);
/// Pause between two rounds of all servers.
const PAUSE: Duration = Duration::from_millis(500);

/// What a host gets for its token.
pub struct Membership {
    /// Its key, its certificate and the authorities.
    pub credentials: Credentials,
    /// The cluster's id.
    pub cluster: String,
    /// The addresses of the metadata servers.
    pub servers: Vec<String>,
}

/// The public part of a [`Membership`].
pub struct Certified {
    /// The host's certificate.
    pub certificate: Certificate,
    /// The cluster's authorities.
    pub authorities: Vec<Certificate>,
    /// The cluster's id.
    pub cluster: String,
    /// The addresses of the metadata servers.
    pub servers: Vec<String>,
}

/// Has the leader certify `key`. `addresses` are separated by commas.
pub async fn join(addresses: &str, token: &Token, key: HostKey) -> Result<Membership> {
    let Certified { certificate, authorities, cluster, servers } =
        call(addresses, token, &key.public(), false).await?;
    let credentials = Credentials::new(key, certificate, authorities)?;
    Ok(Membership { credentials, cluster, servers })
}

/// As [`join`], for the key of another host.
pub async fn certify(addresses: &str, token: &Token, key: &PublicKey) -> Result<Certified> {
    call(addresses, token, key, true).await
}

async fn call(
    addresses: &str,
    token: &Token,
    key: &PublicKey,
    for_other: bool,
) -> Result<Certified> {
    let mut given = VecDeque::new();
    for address in addresses.split(',') {
        let resolved = connection::resolve(address).await.map_err(|error| {
            Error::NoServer(format!(
                "name a metadata server as host:port: address={address}: {error:#}"
            ))
        })?;
        given.extend(resolved);
    }

    let request = pb::JoinHostRequest {
        token: token.to_string(),
        public_key: key.as_bytes().to_vec(),
        for_other,
    };
    let begun = Instant::now();
    let mut is_token_sent = false;
    loop {
        let mut left = given.clone();
        let mut tried = BTreeMap::new();
        let mut may_pass = false;
        while let Some(address) = left.pop_front() {
            let mut is_sent = false;
            let asked = tokio::time::timeout(
                SERVER_LIMIT,
                ask(address, token, request.clone(), &mut is_sent),
            )
            .await;
            is_token_sent |= is_sent;
            let why = match asked {
                Ok(Ok(Ok(answer))) => return certified(answer, addresses, address),
                Ok(Ok(Err(status)))
                    if is_passing(&status) || status.code() == Code::ResourceExhausted =>
                {
                    may_pass = true;
                    left.extend(
                        servers_in(status.metadata())
                            .iter()
                            .filter_map(|other| other.parse::<SocketAddr>().ok()),
                    );
                    cause_of(&status)
                }
                Ok(Ok(Err(status))) => {
                    return Err(Error::Refused { code: status.code(), message: cause_of(&status) });
                }
                Ok(Err(error)) => format!("{error:#}"),
                Err(_) if is_sent => {
                    may_pass = true;
                    format!("the server has not answered within {} s", SERVER_LIMIT.as_secs())
                }
                Err(_) => {
                    format!(
                        "no answer within {} s, a firewall may drop the packets",
                        SERVER_LIMIT.as_secs()
                    )
                }
            };
            tried.insert(address, format!("{why}: mds={address}"));
            left.retain(|other| !tried.contains_key(other));
        }

        if !may_pass || begun.elapsed() >= JOIN_LIMIT {
            let tried = Vec::from_iter(tried.into_values()).join("; ");
            return Err(Error::JoinUnanswered { is_token_sent, tried });
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The outer error says that no server of the token's cluster was reached. `is_sent` is set once
/// one may get the token.
async fn ask(
    address: SocketAddr,
    token: &Token,
    request: pb::JoinHostRequest,
    is_sent: &mut bool,
) -> anyhow::Result<Result<pb::HostCertificate, Status>> {
    let stream = match spline_trust::connect_to_join(address, token).await {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            bail!(connection::NOBODY_LISTENS)
        }
        made => made?,
    };
    let mut client = HostsClient::new(spline_rpc::channel::over(stream).await?);
    *is_sent = true;
    Ok(client.join(request).await.map(tonic::Response::into_inner))
}

fn certified(answer: pb::HostCertificate, typed: &str, from: SocketAddr) -> Result<Certified> {
    let read = |pem: &Vec<u8>| String::from_utf8_lossy(pem).parse::<Certificate>();
    let certificate = read(&answer.certificate)?;
    let authorities = answer.authorities.iter().map(read).collect::<Result<_, _>>()?;

    // A server that listens on all addresses may not know the one at which this host reaches it.
    let is_further = |other: &String| {
        other.parse::<SocketAddr>().is_ok_and(|other| other != from && !other.ip().is_unspecified())
    };
    // Names still lead to the cluster after its addresses have changed.
    let names =
        typed.split(',').filter(|one| one.parse::<SocketAddr>().is_err()).map(str::to_owned);
    let servers =
        names.chain([from.to_string()]).chain(answer.mds.into_iter().filter(is_further)).collect();
    Ok(Certified { certificate, authorities, cluster: answer.cluster_id, servers })
}
