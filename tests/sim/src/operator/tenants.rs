//! The tenants of a run, and the check of `tenant_survives_restore`.

use super::calls::Calls;
use super::servers::Servers;
use super::volumes::Volumes;
use crate::intruder::Intruder;
use crate::plan::{chance, one_of};
use crate::{coverage, guest, trace};
use prometheus_client::registry::Registry;
use spline_admin::tenants::{Tenant, TenantChanges};
use spline_admin::volumes::{Filter, Volume};
use spline_foreign::calls::Sender;
use spline_foreign::{HIDDEN, INTRUDER, Target};
use spline_gateway::OpenOptions;
use spline_trust::TokenRole;
use spline_types::{ByteSize, TenantName, VolumeId, VolumeName};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// The beginnings of the names of volumes: those of a tenant, of the operator, and public ones.
const OWNERS: [&str; 4] = ["hidden/", "hidden/", "hidden-", PUBLIC];
const PUBLIC: &str = "public/";
/// No volume of a run comes near it.
const SIZE: ByteSize = ByteSize(1 << 50);
/// Few enough that the intruder reaches its limit of ids.
const INTRUDER_VOLUMES: u64 = 8;
const COLLECT_EVERY: Duration = Duration::from_secs(1);

pub(super) struct Tenants {
    calls: Rc<Calls>,
    intruder: Rc<Intruder>,
    /// The name that each number was given to.
    names: RefCell<BTreeMap<u32, String>>,
}

/// The beginning of the name of a new volume.
pub(super) fn any_owner(calls: &Calls, is_encrypted: bool) -> &'static str {
    match calls.cluster.plan.has_tenants {
        true => one_of(&OWNERS[..OWNERS.len() - usize::from(is_encrypted)]),
        false => "",
    }
}

/// A new name for a clone or a restored backup of `source`.
pub(super) fn name_of_copy(calls: &Calls, source: &VolumeName, kind: &str) -> VolumeName {
    let owner = match OWNERS.into_iter().find(|owner| source.as_str().starts_with(owner)) {
        Some(PUBLIC) => {
            coverage::add("volume.public_clone", 1);
            any_owner(calls, false)
        }
        owner => owner.unwrap_or_default(),
    };
    calls.new_name(&format!("{owner}{kind}"))
}

async fn add(calls: &Calls, name: &str, volumes: Option<u64>) -> Tenant {
    let (name, changes) =
        (parse(name), TenantChanges { size: Some(SIZE), volumes, ..Default::default() });
    let add = async || calls.mds.add_tenant(name, &changes).await;
    calls.persist(&format!("add the tenant {name}"), add).await.tenant.expect("it was added")
}

fn parse(name: &str) -> TenantName {
    name.parse().expect("a valid name")
}

fn target(volume: &Volume) -> Target {
    let epoch = volume.session.as_ref().map_or(1, |session| session.epoch);
    Target { name: volume.name.clone(), id: volume.id, epoch, era: epoch }
}

impl Tenants {
    /// Adds the tenants, and starts the intruder.
    pub(super) async fn set_up(calls: &Rc<Calls>, volumes: &Volumes) -> Self {
        let added =
            [add(calls, HIDDEN, None).await, add(calls, INTRUDER, Some(INTRUDER_VOLUMES)).await];
        let names = RefCell::new(added.map(|tenant| (tenant.number, tenant.name)).into());

        let token = async |role| {
            let tenant = Some(parse(INTRUDER));
            let add = async || {
                calls.mds.add_token(calls.unique("t"), role, String::new(), tenant, None).await
            };
            calls.persist("add a token", add).await.secret.reveal()
        };
        let (operator, signer) = (token(TokenRole::Operator).await, token(TokenRole::Signer).await);
        let senders = [Sender::Host, Sender::Operator(operator), Sender::Signer(signer)];

        let own = volumes.create_empty(&format!("{INTRUDER}/disk"), false).await;
        let own = calls.persist(&format!("find {own}"), async || calls.mds.get(&own).await).await;
        let intruder = Intruder::start(&calls.cluster, senders, target(&own));
        Self { calls: Rc::clone(calls), intruder, names }
    }

    /// Checks that the name and the id of each volume belong to the same tenant, and shows the
    /// intruder the volumes of the others.
    pub(super) async fn check_volumes(&self) -> Vec<Volume> {
        let list = async || self.calls.mds.list(&Filter::default()).await;
        let all = self.calls.persist("list the volumes", list).await;

        for volume in &all {
            let number = u32::from(VolumeId::new(volume.id).tenant().get());
            let prefix = volume.name.split_once('/').map_or("", |(prefix, _)| prefix);
            let is_right = match number {
                0 => prefix.is_empty(),
                1 => volume.name.starts_with(PUBLIC),
                _ => self.names.borrow().get(&number).is_some_and(|name| {
                    prefix == name || prefix == format!("found-tenant-{number}")
                }),
            };
            if !is_right || volume.tenant != prefix {
                trace::violation("tenant_survives_restore", format!("{volume:?}"));
            }
        }

        let foreign = all.iter().filter(|volume| volume.tenant != INTRUDER);
        self.intruder.targets.replace(foreign.map(target).collect());
        all
    }

    /// Restores a backup that may lack a tenant.
    pub(super) async fn restore_metadata(&self, servers: &Servers, volumes: &Volumes) {
        let mut late = None;
        let meanwhile = async {
            if chance(0.5) {
                late = Some(self.add_with_data(volumes).await);
            }
        };
        servers.restore_metadata_after(meanwhile).await;

        let all = self.check_volumes().await;
        if late.is_some_and(|id| all.iter().all(|volume| volume.id != id)) {
            trace::violation("tenant_survives_restore", format!("volume {late:?} is lost"));
        }
        coverage::add("check.found_tenant", late.is_some().into());
    }

    /// Adds a tenant with a volume that was written. Returns the volume's id.
    async fn add_with_data(&self, volumes: &Volumes) -> u64 {
        let calls = &self.calls;
        let Tenant { name, number, .. } = add(calls, &calls.unique("late"), None).await;
        if let Some(former) = self.names.borrow_mut().insert(number, name.clone()) {
            trace::violation(
                "tenant_survives_restore",
                format!("{name} has the number of {former}"),
            );
        }

        let volume = volumes.create_empty(&format!("{name}/disk"), false).await;
        let gateway = guest::gateway(&calls.cluster, &name, &mut Registry::default());
        let write = async || {
            let engine = gateway.open(&volume, OpenOptions::default()).await?;
            engine.serve();
            let written = guest::write_block(&*engine).await;
            engine.close().await;
            anyhow::Ok(written?)
        };
        calls.persist(&format!("write to {volume}"), write).await;
        calls.persist(&format!("find {volume}"), async || calls.mds.get(&volume).await).await.id
    }

    pub(super) async fn wait_for_intruder(&self) {
        self.calls.until("see the intruder end", || self.intruder.has_ended.get()).await;
    }

    /// Chunkservers report the intruder's garbage with a delay, so it is collected again and again.
    pub(super) async fn wait_for_space(&self, servers: &Servers) {
        let collect = async {
            loop {
                let _ = self.calls.mds.collect_garbage(parse(INTRUDER)).await;
                tokio::time::sleep(COLLECT_EVERY).await;
            }
        };
        tokio::select! {
            biased;
            () = servers.wait_for_space() => {}
            never = collect => never,
        }
    }
}
