//! The services `Pools` and `Quotas`. For the command line and orchestrators.

use super::{Service, optional, parsed};
use crate::clock::unix_ms;
use crate::condition::Condition;
use crate::ops::chunkservers::pools::PoolChange;
use crate::ops::quotas::{self, LimitChange};
use crate::scheduler::pool_space::Space;
use crate::state::MetaState;
use crate::state::record::pools::Quota;
use crate::state::refusal::Refusal;
use spline_rpc::{mds as pb, token};
use spline_types::{ByteSize, DiskClass};
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl pb::pools_server::Pools for Service {
    async fn list(
        &self,
        _: Request<pb::ListPoolsRequest>,
    ) -> Result<Response<pb::ListPoolsReply>, Status> {
        let leadership = self.leadership().await?;
        self.serve("pools.list", async {
            let mut pools = leadership.cluster.pools().await?;
            let only = leadership
                .context
                .meta_log
                .peek(|state| state.tenants().get(token::tenant()?)?.settings.pool);
            pools.retain(|space| only.is_none_or(|it| it.0 == space.pool.id));
            Ok(pb::ListPoolsReply { pools: pools.into_iter().map(pool).collect() })
        })
        .await
    }

    async fn create(
        &self,
        request: Request<pb::PoolRequest>,
    ) -> Result<Response<pb::Pool>, Status> {
        let asked = request.into_inner();
        let leadership = self.leadership().await?;
        self.serve("pools.create", async {
            let (name, class) = (parsed(&asked.name)?, parsed(&asked.class)?);
            let replicas = Some(asked.replicas).filter(|count| *count > 0);
            let space = leadership.cluster.create_pool(&name, &class, replicas).await?;
            tracing::info!(%name, %class, replicas = space.replicas, "pool created");
            Ok(pool(space))
        })
        .await
    }

    async fn set(&self, request: Request<pb::PoolRequest>) -> Result<Response<pb::Pool>, Status> {
        let asked = request.into_inner();
        let leadership = self.leadership().await?;
        self.serve("pools.set", async {
            let name = parsed(&asked.name)?;
            let change = PoolChange {
                name: optional(&asked.new_name)?,
                class: optional(&asked.class)?,
                replicas: Some(asked.replicas).filter(|count| *count > 0),
            };
            let space = leadership.cluster.set_pool(&name, change.clone()).await?;
            tracing::info!(%name, ?change, "pool changed");
            Ok(pool(space))
        })
        .await
    }

    async fn remove(
        &self,
        request: Request<pb::RemovePoolRequest>,
    ) -> Result<Response<pb::RemovePoolReply>, Status> {
        let asked = request.into_inner();
        let leadership = self.leadership().await?;
        self.serve("pools.remove", async {
            let existed = leadership.cluster.remove_pool(&parsed(&asked.name)?).await?;
            tracing::info!(name = asked.name, existed, "pool removed");
            Ok(pb::RemovePoolReply { existed })
        })
        .await
    }
}

#[tonic::async_trait]
impl pb::quotas_server::Quotas for Service {
    async fn list(
        &self,
        _: Request<pb::ListQuotasRequest>,
    ) -> Result<Response<pb::ListQuotasReply>, Status> {
        let leadership = self.leadership().await?;
        let own = token::prefix();
        let all = |state: &MetaState| {
            let quotas = state.quotas().iter();
            let quotas = quotas.filter(|(it, _)| it.starts_with(&own) || own.starts_with(*it));
            pb::ListQuotasReply { quotas: quotas.map(|(it, row)| quota(it, *row)).collect() }
        };
        self.serve("quotas.list", leadership.context.meta_log.read(all)).await
    }

    async fn set(
        &self,
        request: Request<pb::SetQuotaRequest>,
    ) -> Result<Response<pb::Quota>, Status> {
        let asked = request.into_inner();
        let leadership = self.leadership().await?;
        self.serve("quotas.set", async {
            let bytes = limit(&asked.max_bytes, |text| parsed(text).map(|size: ByteSize| size.0))?;
            let volumes = limit(&asked.max_volumes, |text| {
                text.parse().map_err(|_| {
                    Refusal::invalid(format!("not a count, write a whole number: value={text:.64}"))
                })
            })?;
            let row = quotas::set(&leadership.context, &asked.prefix, bytes, volumes).await?;
            Ok(quota(&asked.prefix, row))
        })
        .await
    }
}

fn limit(text: &str, read: fn(&str) -> Result<u64, Refusal>) -> Result<LimitChange, Refusal> {
    Ok(match text {
        "" => None,
        "none" => Some(None),
        text => Some(Some(read(text)?)),
    })
}

fn quota(prefix: &str, Quota { max_bytes, max_volumes, promised }: Quota) -> pb::Quota {
    let (promised_bytes, volumes) = (promised.bytes, promised.volumes);
    pb::Quota { prefix: prefix.to_owned(), max_bytes, max_volumes, promised_bytes, volumes }
}

fn pool(space: Space) -> pb::Pool {
    let mut condition = Condition::default();
    condition.warn_of_space(&space, unix_ms());
    // They may name other volumes.
    let warnings = condition.warnings.into_iter().filter(|_| !token::is_scoped());

    pb::Pool {
        name: space.pool.name.to_string(),
        class: space.pool.class.as_ref().map_or(DiskClass::ANY, DiskClass::as_str).to_owned(),
        replicas: space.replicas,
        chunkservers: space.chunkservers as u32,
        hosts: space.hosts as u32,
        copysets: space.copysets as u32,
        volumes: space.pool.promised.volumes as u32,
        raw_bytes: space.raw,
        usable_bytes: space.usable,
        used_bytes: space.used,
        available_bytes: space.available,
        promised_bytes: space.pool.promised.bytes,
        snapshot_bytes: space.snapshots,
        trash_bytes: space.trash,
        trash_volumes: space.trash_volumes as u32,
        complete: space.is_complete,
        encrypt: space.pool.encrypts,
        warnings: warnings.map(super::cluster::warning).collect(),
    }
}
