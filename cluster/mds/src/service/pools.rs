//! The services `Pools` and `Quotas`. For the command line and orchestrators.

use super::routes::Routes;
use super::{optional, parsed};
use crate::clock::unix_ms;
use crate::condition::Condition;
use crate::ops::chunkservers::coding_settings::PoolCode;
use crate::ops::chunkservers::pools::PoolChange;
use crate::ops::leadership::Leadership;
use crate::ops::quotas::{self, LimitChange};
use spline_metadata::MetaState;
use spline_metadata::record::pools::Quota;
use spline_metadata::refusal::Refusal;
use spline_rpc::{mds as pb, token};
use spline_scheduler::pool_space::Space;
use spline_types::coding::CODE;
use spline_types::{ByteSize, DiskClass};
use std::time::Duration;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .route(pb::pools::List, list_pools)
        .route(pb::pools::Create, create_pool)
        .route(pb::pools::Set, set_pool)
        .route(pb::pools::SetCode, set_code)
        .route(pb::pools::Remove, remove_pool)
        .route(pb::quotas::List, list_quotas)
        .route(pb::quotas::Set, set_quota)
}

async fn list_pools(
    leadership: &Leadership,
    _: pb::ListPoolsRequest,
) -> Result<pb::ListPoolsReply, Refusal> {
    let mut pools = leadership.cluster.pools().await?;
    let only = leadership
        .context
        .meta_log
        .peek(|state| state.tenants().get(token::tenant()?)?.settings.pool);
    pools.retain(|space| only.is_none_or(|it| it.0 == space.pool.id));
    Ok(pb::ListPoolsReply { pools: pools.into_iter().map(pool).collect() })
}

async fn create_pool(leadership: &Leadership, asked: pb::PoolRequest) -> Result<pb::Pool, Refusal> {
    let (name, class) = (parsed(&asked.name)?, parsed(&asked.class)?);
    let replicas = Some(asked.replicas).filter(|count| *count > 0);
    let space = leadership.cluster.create_pool(&name, &class, replicas).await?;
    tracing::info!(%name, %class, replicas = space.replicas, "pool created");
    Ok(pool(space))
}

async fn set_pool(leadership: &Leadership, asked: pb::PoolRequest) -> Result<pb::Pool, Refusal> {
    let name = parsed(&asked.name)?;
    let change = PoolChange {
        name: optional(&asked.new_name)?,
        class: optional(&asked.class)?,
        replicas: Some(asked.replicas).filter(|count| *count > 0),
    };
    let space = leadership.cluster.set_pool(&name, change.clone()).await?;
    tracing::info!(%name, ?change, "pool changed");
    Ok(pool(space))
}

async fn set_code(
    leadership: &Leadership,
    asked: pb::SetPoolCodeRequest,
) -> Result<pb::Pool, Refusal> {
    let after = asked.after_seconds.map(Duration::from_secs);
    let code = match asked.code.as_str() {
        CODE => PoolCode::On { after, force: asked.force },
        "off" if after.is_none() => PoolCode::Off,
        "off" => return Err(Refusal::invalid("a pool without coding has no time, leave it out")),
        other => {
            return Err(Refusal::invalid(format!("the code is {CODE} or off: code={other:.64}")));
        }
    };
    leadership.cluster.set_pool_code(&parsed(&asked.name)?, code).await.map(pool)
}

async fn remove_pool(
    leadership: &Leadership,
    asked: pb::RemovePoolRequest,
) -> Result<pb::RemovePoolReply, Refusal> {
    let existed = leadership.cluster.remove_pool(&parsed(&asked.name)?).await?;
    tracing::info!(name = asked.name, existed, "pool removed");
    Ok(pb::RemovePoolReply { existed })
}

async fn list_quotas(
    leadership: &Leadership,
    _: pb::ListQuotasRequest,
) -> Result<pb::ListQuotasReply, Refusal> {
    let own = token::prefix();
    let all = |state: &MetaState| {
        let quotas = state.quotas().iter();
        let quotas = quotas.filter(|(it, _)| it.starts_with(&own) || own.starts_with(*it));
        pb::ListQuotasReply { quotas: quotas.map(|(it, row)| quota(it, *row)).collect() }
    };
    leadership.context.meta_log.read(all).await
}

async fn set_quota(
    leadership: &Leadership,
    asked: pb::SetQuotaRequest,
) -> Result<pb::Quota, Refusal> {
    let bytes = limit(&asked.max_bytes, |text| parsed(text).map(|size: ByteSize| size.0))?;
    let volumes = limit(&asked.max_volumes, |text| {
        text.parse().map_err(|_| {
            Refusal::invalid(format!("not a count, write a whole number: value={text:.64}"))
        })
    })?;
    let row = quotas::set(&leadership.context, &asked.prefix, bytes, volumes).await?;
    Ok(quota(&asked.prefix, row))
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
        garbage_bytes: space.garbage,
        transfer_bytes: space.transfers,
        spare_bytes: space.spare,
        code_after_seconds: space.pool.code_after().map(|time| time.as_secs()),
        coded_bytes: space.coded,
        saved_bytes: space.saved,
        full_in_seconds: space.full_in.map(|time| time.as_secs()),
        warnings: warnings.map(super::cluster::warning).collect(),
        coded_waste_bytes: space.waste,
        coded_survives_disks: space.survival.map(|it| it.disks),
        coded_survives_hosts: space.survival.map(|it| it.hosts),
    }
}
