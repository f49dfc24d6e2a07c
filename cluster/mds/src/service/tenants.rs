//! The service `Tenants`. For the command line and the HTTP API.

use super::{Service, optional, parsed};
use crate::ops::leadership::Leadership;
use crate::ops::tenants::{self, AskedSettings, TenantInfo};
use crate::state::record::tenants::{Provenance, TenantRow};
use crate::state::refusal::Refusal;
use spline_rpc::{mds as pb, token};
use spline_types::TenantName;
use tonic::{Request, Response, Status};

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl pb::tenants_server::Tenants for Service {
    async fn list(&self, _: Request<pb::ListTenantsRequest>) -> Reply<pb::ListTenantsReply> {
        let leadership = self.leadership().await?;
        self.serve("tenants.list", async {
            let is_shown = |TenantRow { tenant, .. }: &TenantRow| match token::tenant() {
                Some(own) => own == tenant.id,
                None => token::covers(&tenant.name.volume_prefix()),
            };
            let tenants = tenants::list(&leadership, is_shown).await?.into_iter().map(message);

            let mut public_images = leadership.context.meta_log.peek(tenants::public_images);
            public_images.retain(|name| token::tenant().is_some() || token::covers(name));
            Ok(pb::ListTenantsReply { tenants: tenants.collect(), public_images })
        })
        .await
    }

    async fn add(&self, request: Request<pb::TenantRequest>) -> Reply<pb::TenantReply> {
        let (asked, leadership) = (request.into_inner(), self.leadership().await?);
        self.serve("tenants.add", async {
            let (context, name) = (&leadership.context, parsed(&asked.name)?);
            self.hosts.prepare(context).await?;
            let existed = tenants::add(context, name, settings(asked)?).await?;
            self.hosts.apply_policy();

            let warnings = context.meta_log.peek(|state| tenants::warnings(state, name));
            Ok(pb::TenantReply { tenant: shown(&leadership, name).await?, existed, warnings })
        })
        .await
    }

    async fn set(&self, request: Request<pb::TenantRequest>) -> Reply<pb::TenantReply> {
        let (asked, leadership) = (request.into_inner(), self.leadership().await?);
        self.serve("tenants.set", async {
            let name = parsed(&asked.name)?;
            tenants::set(&leadership.context, name, settings(asked)?).await?;
            let tenant = shown(&leadership, name).await?;
            Ok(pb::TenantReply { tenant, existed: true, warnings: Vec::new() })
        })
        .await
    }

    async fn remove(&self, request: Request<pb::NamedTenant>) -> Reply<pb::RemoveTenantReply> {
        let (asked, leadership) = (request.into_inner(), self.leadership().await?);
        self.serve("tenants.remove", async {
            let existed = tenants::remove(&leadership.context, parsed(&asked.name)?).await?;
            Ok(pb::RemoveTenantReply { existed })
        })
        .await
    }

    async fn collect_garbage(
        &self,
        request: Request<pb::NamedTenant>,
    ) -> Reply<pb::CollectGarbageReply> {
        let (asked, leadership) = (request.into_inner(), self.leadership().await?);
        self.serve("tenants.collect_garbage", async {
            let bytes = tenants::collect_garbage(&leadership.context, parsed(&asked.name)?).await?;
            Ok(pb::CollectGarbageReply { bytes })
        })
        .await
    }
}

fn settings(asked: pb::TenantRequest) -> Result<AskedSettings, Refusal> {
    Ok(AskedSettings {
        max_bytes: asked.max_bytes,
        max_volumes: asked.max_volumes,
        max_stored_bytes: asked.max_stored_bytes.map(|bytes| Some(bytes).filter(|it| *it > 0)),
        pool: asked.pool.as_deref().map(optional).transpose()?,
        key: asked.key.as_deref().map(parsed).transpose()?,
    })
}

async fn shown(leadership: &Leadership, name: TenantName) -> Result<Option<pb::Tenant>, Refusal> {
    Ok(tenants::list(leadership, |row| row.tenant.name == name).await?.pop().map(message))
}

fn message(info: TenantInfo) -> pb::Tenant {
    let TenantRow { tenant, settings, provenance, .. } = info.row;
    pb::Tenant {
        name: tenant.name.to_string(),
        number: tenant.id.get().into(),
        max_bytes: settings.max_bytes,
        max_volumes: settings.max_volumes,
        max_stored_bytes: settings.stored_limit(),
        pool: info.pool.map(|it| it.to_string()).unwrap_or_default(),
        key: info.key.map(|it| it.to_string()).unwrap_or_default(),
        promised_bytes: info.promised.bytes,
        volumes: info.promised.volumes,
        stored_bytes: info.stored_bytes,
        garbage_bytes: info.garbage_bytes,
        plain_volumes: info.plain_volumes,
        hosts: info.hosts,
        tokens: info.tokens,
        full: info.is_full,
        health: info.health.name().to_owned(),
        found: provenance != Provenance::Added,
    }
}
