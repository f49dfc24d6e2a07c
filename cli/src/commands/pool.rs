//! `spline pool …`

use crate::flags::replicas::warn_of_two;
use crate::mds_connection::Caller;
use crate::ui::output::{WrongUsage, counted, table};
use crate::ui::wait::Wait;
use anyhow::{Context, ensure};
use spline_admin::MdsClient;
use spline_admin::pools::Pool;
use spline_admin::states::CopysetState;
use spline_types::coding::CODE;
use spline_types::{DiskClass, PoolName, duration};
use std::collections::BTreeMap;
use std::time::Duration;

/// Longest wait for the copysets of a new pool: enough for a few elections.
const ELECTIONS_LIMIT: Duration = Duration::from_secs(10);

/// Commands on pools.
#[derive(clap::Subcommand, Debug)]
pub(crate) enum PoolCommand {
    /// Make a pool of all disks of a class. Replicas of the pool default move away from them
    #[command(after_help = "Examples:\n  \
                            spline pool create fast --class nvme\n  \
                            spline pool create archive --class hdd")]
    Create {
        /// The pool's name
        name: PoolName,
        /// nvme, ssd, hdd, or a class that disks were given; spline cluster status shows them
        #[arg(long, value_parser = DiskClass::of_disk)]
        class: DiskClass,
        /// Copies of its data, each on another host (default: as in the pool default)
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=7))]
        replicas: Option<u32>,
    },
    /// List the pools; spline df shows their space
    #[command(after_help = "Example:\n  spline pool ls")]
    Ls,
    /// Change a pool's replicas, whether it codes or encrypts, or the class of the pool default
    #[command(
        group = clap::ArgGroup::new("change").required(true),
        after_help = "Examples:\n  \
                      spline pool set archive --replicas 3\n  \
                      spline pool set default --code 4+2\n  \
                      spline pool set default --class ssd"
    )]
    Set {
        /// The pool
        name: PoolName,
        /// Let the pool default use only disks of this class; or any: all that no other pool has
        #[arg(long, group = "change")]
        class: Option<DiskClass>,
        /// Copies of its data, each on another host
        #[arg(
            long,
            group = "change",
            value_name = "COUNT",
            value_parser = clap::value_parser!(u32).range(1..=7)
        )]
        replicas: Option<u32>,
        /// Encrypt each new volume, and refuse plain clones and restores. Volumes that exist stay
        /// as they are
        #[arg(long, group = "change", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
        encrypt: Option<bool>,
        /// Store cold data with erasure coding, in half the space of three replicas
        #[arg(long, group = "change", value_parser = [CODE, "off"])]
        code: Option<String>,
        /// With --code 4+2: code data that has not changed for this long (default: 1h)
        #[arg(long, requires = "code", value_name = "DURATION", value_parser = crate::flags::value::seconds)]
        code_after: Option<u32>,
        /// With --code 4+2: also with fewer than six hosts or zones
        #[arg(long, requires = "code")]
        force: bool,
        /// Also lower the number of replicas, which deletes copies of the pool's data
        #[arg(long, short)]
        yes: bool,
    },
    /// Rename a pool
    #[command(after_help = "Example:\n  spline pool rename archive cold")]
    Rename {
        /// The pool
        name: PoolName,
        /// Its new name
        new_name: PoolName,
    },
    /// Remove a pool that holds no volume. Its disks go back to the pool default
    #[command(after_help = "Example:\n  spline pool rm archive")]
    Rm {
        /// The pool
        name: PoolName,
    },
}

/// Executes one command on pools.
///
/// # Errors
/// What the metadata server says, or that it does not answer.
pub(crate) async fn run(command: PoolCommand, caller: &Caller) -> anyhow::Result<()> {
    let (client, output) = (caller.connect().await?, caller.output);
    let pool = match command {
        PoolCommand::Ls => return output.print(&client.pools().await?, |pools| list(pools)),
        PoolCommand::Rm { name } => {
            return output.removal("pool", name.as_str(), client.remove_pool(&name).await?);
        }
        PoolCommand::Create { name, class, replicas } => {
            let pool = client.create_pool(&name, &class, replicas).await?;
            warn_of_two(Some(pool.replicas), output);
            until_available(&client, &pool).await;
            pool
        }
        PoolCommand::Set { name, replicas: Some(replicas), yes, .. } => {
            let pool = set_replicas(&client, &name, replicas, yes).await?;
            warn_of_two(Some(replicas), output);
            pool
        }
        PoolCommand::Set { name, code: Some(code), code_after, force, .. } => {
            let pool = client.set_pool_code(&name, &code, code_after.map(u64::from), force).await?;
            return output.print(&pool, coding);
        }
        PoolCommand::Set { name, encrypt: Some(encrypt), .. } => {
            client.require_encryption(&name, encrypt).await?;
            let found = client.pools().await?.into_iter().find(|pool| pool.name == name.as_str());
            found.with_context(|| format!("the pool was removed: pool={name}"))?
        }
        PoolCommand::Set { name, class, .. } => {
            client.set_pool(&name, class.as_ref(), None).await?
        }
        PoolCommand::Rename { name, new_name } => client.rename_pool(&name, &new_name).await?,
    };
    output.print(&pool, |pool| list(std::slice::from_ref(pool)))
}

/// Waits until a new pool's copysets have leaders. Until then the status calls them unavailable.
async fn until_available(client: &MdsClient, pool: &Pool) {
    let wait = Wait::at_most(ELECTIONS_LIMIT);
    while let Ok(status) = client.status().await
        && status
            .copysets
            .iter()
            .any(|it| it.pool == pool.name && it.state == CopysetState::Unavailable)
        && wait.goes_on().await
    {}
}

async fn set_replicas(
    client: &MdsClient,
    name: &PoolName,
    replicas: u32,
    yes: bool,
) -> anyhow::Result<Pool> {
    let old = client.pools().await?.into_iter().find(|pool| pool.name == name.as_str());
    if let Some(Pool { replicas: now, .. }) = old {
        let why = format!(
            "this deletes copies of the pool's data, add --yes if you want that: \
             replicas={replicas} now={now}"
        );
        ensure!(yes || replicas >= now, WrongUsage(why));
    }

    match old {
        Some(old) if old.name == PoolName::DEFAULT => {
            client.settings(BTreeMap::from([("replicas".into(), replicas.to_string())])).await?;
            Ok(client.pools().await?.into_iter().next().unwrap_or(old))
        }
        _ => Ok(client.set_pool(name, None, Some(replicas)).await?),
    }
}

/// What a change of the code means.
fn coding(pool: &Pool) -> String {
    let Some(after) = pool.code_after_seconds.map(Duration::from_secs) else {
        return "coded data is replicated again, see spline df; snapshots keep theirs until they are \
                deleted"
            .to_owned();
    };
    let mut text =
        format!("data that is unchanged for {} will be coded\n", duration::format(after));
    text.extend(survival(pool).map(|survival| format!("it {survival}\n")));
    text += "while two disks are away, guests may wait, because two replicas are no quorum; if \
             both are lost for good, that needs spline cluster salvage, which may find the last \
             writes missing\n";
    text.extend(pool.warnings.iter().map(|warning| format!("! {}\n", warning.text)));
    text
}

/// Which losses the coded data of a pool survives, if the metadata server tells that.
pub(super) fn survival(pool: &Pool) -> Option<String> {
    Some(survived_losses(pool.coded_survives_disks?, pool.coded_survives_hosts?))
}

fn survived_losses(disks: u32, hosts: u32) -> String {
    let any = |count: u32, noun: &str| format!("any {}", counted(count.into(), noun));
    match (disks, hosts) {
        (0, _) => "may not survive the loss of one disk".to_owned(),
        (_, 0) => format!("survives the loss of {}, but not of every host", any(disks, "disk")),
        _ => format!("survives the loss of {}, or of {}", any(disks, "disk"), any(hosts, "host")),
    }
}

fn list(pools: &[Pool]) -> String {
    let row = |pool: &Pool| {
        let counts = [pool.replicas, pool.hosts, pool.chunkservers, pool.copysets, pool.volumes];
        [pool.name.clone(), pool.class.clone()]
            .into_iter()
            .chain(counts.map(|it| it.to_string()))
            .chain([if pool.encrypt { "yes" } else { "no" }.into(), pool.code.clone()])
            .collect()
    };
    let titles = [
        "pool",
        "class",
        "replicas",
        "hosts",
        "chunkservers",
        "copysets",
        "volumes",
        "encrypts",
        "code",
    ];
    table(&titles, &[2, 3, 4, 5, 6], pools.iter().map(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coding_promises_only_what_the_metadata_server_has_computed() {
        assert_eq!(survived_losses(2, 1), "survives the loss of any 2 disks, or of any 1 host");
        assert!(survived_losses(2, 0).ends_with("but not of every host"));
        assert!(survived_losses(0, 0).starts_with("may not survive"));
    }
}
