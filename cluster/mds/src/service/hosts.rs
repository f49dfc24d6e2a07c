//! The service `Hosts`: operators manage hosts and the authority; hosts join, renew, and follow the
//! policy.

mod messages;

use super::{Service, authority_keys};
use crate::state::MetaState;
use crate::state::hosts::Roles;
use crate::state::refusal::Refusal;
use messages::{parse, parse_all, texts};
use spline_rpc::caller::Origin;
use spline_rpc::{mds as pb, token};
use spline_trust::{Generation, HostName, Policy, Role};
use spline_types::TenantName;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// Refuses a caller of an open cluster a change whose power would outlast the close.
fn require_known<T>(request: &Request<T>) -> Result<(), Refusal> {
    match Origin::of(request) {
        who if who.is_known() => Ok(()),
        who => Err(Refusal::precondition(format!(
            "a caller in plain text may not change who is trusted; run this on the host of the \
             leader, see spline mds status: caller={who}"
        ))),
    }
}

/// Whether the call is a signer's. The guard lets no other token with a prefix get here.
fn is_by_signer() -> bool {
    token::is_scoped()
}

/// The only role of the hosts that the caller adds and removes, if it is a signer.
fn signed_role(state: &MetaState) -> Result<Option<Role>, Refusal> {
    let Some(id) = token::tenant() else { return Ok(is_by_signer().then_some(Role::Gateway)) };
    let row = state.tenants().get(id).ok_or_else(|| Refusal::denied("the tenant was removed"))?;
    Ok(Some(Role::Tenant(row.tenant)))
}

/// The roles of the hosts of a tenant, for which `asked` were named.
fn roles_in_tenant(state: &MetaState, name: TenantName, asked: &Roles) -> Result<Roles, Refusal> {
    let tenant = state.tenant_named(name)?.tenant;
    match Vec::from_iter(asked).as_slice() {
        [] | [Role::Gateway] => Ok([Role::Tenant(tenant)].into()),
        [Role::Mount(prefix)] if prefix.as_str().is_empty() => {
            Ok([Role::Mount(name.into())].into())
        }
        _ => Err(Refusal::invalid(format!(
            "the host of a tenant runs no server; name no role, or mount alone without a prefix: \
             tenant={name}"
        ))),
    }
}

/// Refuses a signer the hosts outside of its prefix, and requests that are not `is_allowed`. The
/// register checks the roles that the hosts have.
fn ensure_signer_may(names: &[HostName], is_allowed: bool, remedy: &str) -> Result<(), Refusal> {
    if let Some(name) = names.iter().find(|name| !token::covers(name.as_str())) {
        return Err(Refusal::denied(format!(
            "the token is only for the hosts in {}: host={name}",
            token::prefix()
        )));
    }
    if is_by_signer() && !is_allowed {
        return Err(Refusal::denied(format!("a signer may not do that: {remedy}")));
    }
    Ok(())
}

#[tonic::async_trait]
impl pb::hosts_server::Hosts for Service {
    async fn add(
        &self,
        request: Request<pb::AddHostsRequest>,
    ) -> Result<Response<pb::AddHostsReply>, Status> {
        let known = require_known(&request);
        let asked = request.into_inner();
        let context = &self.leadership().await?.context;
        self.serve("hosts.add", async {
            known?;
            let roles = Roles::from_iter(parse_all::<Role>(&asked.roles)?);
            let names = parse_all(&asked.names)?;
            let is_allowed = !asked.all && roles == [Role::Gateway].into();
            let signed = context.meta_log.peek(signed_role)?;
            let own = signed
                .and_then(|role| if let Role::Tenant(it) = role { Some(it.name) } else { None });
            let tenant = super::optional(&asked.tenant)?.or(own);
            ensure_signer_may(
                &names,
                is_allowed && tenant == own,
                "name the hosts, and the role gateway alone",
            )?;

            if tenant.is_some() && asked.all {
                return Err(Refusal::invalid("name the hosts of a tenant, instead of --all"));
            }
            let roles = match tenant {
                Some(name) => {
                    context.meta_log.peek(|state| roles_in_tenant(state, name, &roles))?
                }
                None => roles,
            };

            let invited = self.hosts.add(context, names, roles, asked.all, is_by_signer()).await?;
            Ok(pb::AddHostsReply {
                tokens: invited.iter().map(messages::token).collect(),
                mds: self.hosts.servers(),
            })
        })
        .await
    }

    async fn list(
        &self,
        _: Request<pb::ListHostsRequest>,
    ) -> Result<Response<pb::ListHostsReply>, Status> {
        let context = &self.leadership().await?.context;
        self.serve("hosts.list", async {
            self.hosts.prepare(context).await?;
            let mut list = context.view(messages::list);
            if is_by_signer() {
                let own = token::tenant().unwrap_or_default();
                context.meta_log.peek(|state| {
                    list.hosts.retain(|host| {
                        let row = host
                            .name
                            .parse()
                            .ok()
                            .and_then(|name| state.register().hosts.get(&name));
                        token::covers(&host.name)
                            && row.map(|it| it.tenant).unwrap_or_default() == own
                    })
                });
                list = pb::ListHostsReply { hosts: list.hosts, ..Default::default() };
            }
            Ok(list)
        })
        .await
    }

    async fn remove(
        &self,
        request: Request<pb::RemoveHostRequest>,
    ) -> Result<Response<pb::RemoveHostReply>, Status> {
        let who = Origin::of(&request);
        let asked = request.into_inner();
        let context = &self.leadership().await?.context;
        self.serve("hosts.remove", async {
            let name: HostName = parse(&asked.name)?;
            ensure_signer_may(std::slice::from_ref(&name), !asked.force, "leave out force")?;
            if who.address.is_some() && who.host.is_some_and(|host| host.name == name) {
                return Err(Refusal::precondition(format!(
                    "a host can not remove itself, because it would not get the answer; run this \
                     on another host: host={name}"
                )));
            }

            let signed = context.meta_log.peek(signed_role)?;
            let chunkservers = self.hosts.remove(context, name, asked.force, signed).await?;
            let mut unconfirmed = context.spread_policy().await;
            if is_by_signer() {
                unconfirmed.clear();
            }
            Ok(pb::RemoveHostReply { chunkservers, unconfirmed })
        })
        .await
    }

    async fn order_renewal(
        &self,
        request: Request<pb::OrderRenewalRequest>,
    ) -> Result<Response<pb::OrderRenewalReply>, Status> {
        let asked = request.into_inner();
        let context = &self.leadership().await?.context;
        self.serve("hosts.order_renewal", async {
            let names = self.hosts.order_renewal(context, parse_all(&asked.names)?).await?;
            Ok(pb::OrderRenewalReply { names: texts(names) })
        })
        .await
    }

    async fn move_disks(
        &self,
        request: Request<pb::MoveDisksRequest>,
    ) -> Result<Response<pb::MoveDisksReply>, Status> {
        let asked = request.into_inner();
        let context = &self.leadership().await?.context;
        self.serve("hosts.move_disks", async {
            self.hosts.give(context, parse(&asked.host)?, asked.chunkservers).await?;
            Ok(pb::MoveDisksReply {})
        })
        .await
    }

    async fn close(
        &self,
        request: Request<pb::CloseClusterRequest>,
    ) -> Result<Response<pb::PlainNetworks>, Status> {
        let asked = request.into_inner();
        let context = &self.leadership().await?.context;
        self.serve("hosts.close", async {
            self.hosts.close(context, asked.force).await?;
            Ok(pb::PlainNetworks {
                unconfirmed: context.spread_policy().await,
                ..context.view(messages::plain)
            })
        })
        .await
    }

    async fn open(
        &self,
        request: Request<pb::OpenClusterRequest>,
    ) -> Result<Response<pb::PlainNetworks>, Status> {
        let known = require_known(&request);
        let asked = request.into_inner();
        let context = &self.leadership().await?.context;
        self.serve("hosts.open", async {
            known?;
            let time = (asked.seconds > 0).then(|| Duration::from_secs(asked.seconds));
            self.hosts.open(context, parse_all(&asked.networks)?, time).await?;
            Ok(pb::PlainNetworks {
                unconfirmed: context.spread_policy().await,
                ..context.view(messages::plain)
            })
        })
        .await
    }

    async fn show_authority(
        &self,
        _: Request<pb::ShowAuthorityRequest>,
    ) -> Result<Response<pb::AuthorityInfo>, Status> {
        let context = &self.leadership().await?.context;
        self.serve("hosts.show_authority", async {
            self.hosts.prepare(context).await?;
            Ok(context.view(messages::authority))
        })
        .await
    }

    async fn replace_authority(
        &self,
        request: Request<pb::ReplaceAuthorityRequest>,
    ) -> Result<Response<pb::AuthorityInfo>, Status> {
        let known = require_known(&request);
        let context = &self.leadership().await?.context;
        self.serve("hosts.replace_authority", async {
            known?;
            self.hosts.replace(context).await?;
            Ok(context.view(messages::authority))
        })
        .await
    }

    async fn join(
        &self,
        request: Request<pb::JoinHostRequest>,
    ) -> Result<Response<pb::HostCertificate>, Status> {
        let (who, asked) = (Origin::of(&request), request.into_inner());
        let context = &self.leadership().await?.context;
        self.serve("hosts.join", async {
            let token = parse(&asked.token)?;
            let from = who.address.filter(|_| !asked.for_other);
            let certified =
                self.hosts.join(context, &token, &messages::key(&asked.public_key)?, from).await?;
            Ok(messages::certificate(&certified, self.hosts.servers()))
        })
        .await
    }

    async fn follow(
        &self,
        request: Request<pb::FollowPolicyRequest>,
    ) -> Result<Response<pb::FollowPolicyReply>, Status> {
        let (who, mut asked) = (Origin::of(&request), request.into_inner());
        let context = &self.leadership().await?.context;
        self.serve("hosts.follow", async {
            if who.is_confined() {
                asked = messages::of_confined_host(asked);
            }
            let report = messages::report(&who, &asked)?;
            let kept = Some(&asked.policy)
                .filter(|bytes| !bytes.is_empty())
                .map(|bytes| Policy::decode(bytes));
            let kept = kept.transpose().map_err(|error| Refusal::invalid(error.to_string()))?;
            messages::note_sightings(&mut context.reports(), &asked);
            let orders = self.hosts.follow(context, &who, report, kept).await?;
            let policy = orders.policy.map(|policy| policy.encode()).unwrap_or_default();
            Ok(pb::FollowPolicyReply {
                policy,
                renew: orders.renew,
                send_policy: orders.send_policy,
            })
        })
        .await
    }

    async fn renew(
        &self,
        request: Request<pb::RenewHostRequest>,
    ) -> Result<Response<pb::HostCertificate>, Status> {
        let (who, asked) = (Origin::of(&request), request.into_inner());
        let context = &self.leadership().await?.context;
        self.serve("hosts.renew", async {
            if !who.is_known() {
                return Err(Refusal::unavailable("a key is renewed only over TLS"));
            }
            let (name, shown) = match who.host.filter(|_| who.address.is_some()) {
                Some(host) => (host.name, host.generation),
                None => (parse(&asked.host)?, Generation::new(asked.generation)),
            };
            let certified =
                self.hosts.renew(context, name, shown, &messages::key(&asked.public_key)?).await?;
            Ok(messages::certificate(&certified, self.hosts.servers()))
        })
        .await
    }

    async fn fetch_keys(
        &self,
        request: Request<pb::FetchKeysRequest>,
    ) -> Result<Response<pb::FetchKeysReply>, Status> {
        Ok(Response::new(authority_keys::reply(
            &self.hosts,
            &Origin::of(&request),
            request.get_ref(),
        )))
    }
}
