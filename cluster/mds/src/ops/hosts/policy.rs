//! The policy that follows from the register, and its copy in the host's directory. That copy
//! outlives `data_dir`, for a restore.

use spline_atomic_file::{Options, replace_durably};
use spline_metadata::MetaState;
use spline_metadata::hosts::{HostRow, Later};
use spline_metadata::record::tenants::TenantRow;
use spline_trust::{Host, HostDir, Plain, Policy, Role};

use std::io;

/// Name of the copy.
const COPY: &str = "mds-policy.json";
/// No true generation is so high. With one near the end of the numbers, its host could never be
/// revoked again.
const GENERATION_MAX: u64 = 1 << 48;
/// Merging stops at so many chunkserver ids: several times those of the largest cluster.
const OWNERS_MAX: usize = 50_000;

/// The policy.
pub(crate) fn of(state: &MetaState) -> Policy {
    let register = state.register();
    let until = register.plain.until_ms.map(|until| until.div_ceil(1000));
    let mut tenants = Vec::from_iter(register.tenants.iter().filter_map(TenantRow::terms));
    tenants.sort_by_key(|it| it.tenant.id);
    let workers = register.joined().filter(|(_, row)| row.roles.contains(&Role::Worker));
    Policy {
        cluster: state.cluster().to_owned(),
        revision: register.revision,
        authorities: register.authorities.iter().map(|row| row.certificate.clone()).collect(),
        lowest: register.hosts.iter().map(|(name, row)| (name.clone(), row.lowest)).collect(),
        plain: register
            .plain
            .networks
            .iter()
            .map(|network| Plain { network: *network, until })
            .collect(),
        not_ready: register.not_ready.clone(),
        known: register.addresses(),
        chunkservers: register.owners.clone(),
        workers: register.has_worker_role.then(|| workers.map(|(name, _)| name.clone()).collect()),
        lowest_unlisted: register.lowest_unlisted,
        tenants,
        scrapers: state.scrapers().collect(),
    }
}

/// The policy as a host gets it. A confined one learns nothing of other tenants and their hosts.
pub(crate) fn for_host(state: &MetaState, host: Option<&Host>) -> Policy {
    let mut policy = of(state);
    let Some(prefix) = host.and_then(Host::prefix) else { return policy };

    let (register, own) = (state.register(), state.tenants().id_for(prefix.as_str()));
    let is_shown = |row: &HostRow| row.tenant.is_operator() || row.tenant == own;
    policy.lowest.retain(|name, _| register.hosts.get(name).is_some_and(is_shown));
    let shown = register.joined().filter(|(_, row)| is_shown(row));
    policy.known = shown.flat_map(|(_, row)| &row.addresses).copied().collect();
    policy.tenants.retain(|it| it.tenant.id == own);
    policy
}

/// What restored metadata takes from the policy of a chunkserver. `None` if that is of another
/// cluster.
pub(crate) fn later(state: &MetaState, kept: &Policy) -> Option<Later> {
    let mut later = Later::of(kept);
    later.lowest.retain(|_, lowest| lowest.get() < GENERATION_MAX);
    later.lowest_unlisted.take_if(|lowest| lowest.get() >= GENERATION_MAX);
    // Also ids that the backup does not know: without a host they are refused, and the inventory
    // needs them.
    later.owners = later
        .owners
        .into_iter()
        .take(OWNERS_MAX.saturating_sub(state.register().owners.len()))
        .collect();
    (kept.cluster == state.cluster()).then_some(later)
}

/// The copy, if it can be read.
pub(crate) fn load(dir: &HostDir) -> Option<Policy> {
    Policy::decode(&spline_atomic_file::links::read(&dir.path().join(COPY)).ok()?).ok()
}

/// Replaces the copy, unless that is newer. Blocks.
pub(super) fn save(dir: &HostDir, policy: &Policy) -> io::Result<()> {
    if load(dir)
        .is_some_and(|kept| kept.cluster == policy.cluster && kept.revision >= policy.revision)
    {
        return Ok(());
    }

    let temporary = dir.path().join(format!("{COPY}.{}.new", std::process::id()));
    let options = Options { temporary: Some(&temporary), ..Options::default() };
    replace_durably(&dir.path().join(COPY), &policy.encode(), options)
}
