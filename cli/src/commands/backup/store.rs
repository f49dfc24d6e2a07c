//! `spline backup store …`

use crate::ui::output::{Output, table};
use anyhow::ensure;
use serde_json::json;
use spline_admin::MdsClient;
use spline_admin::backups::BackupStore;

/// Commands on stores.
#[derive(clap::Subcommand, Debug)]
pub(crate) enum StoreCommand {
    /// Add a store, after a worker has tested it. For S3, the worker.toml of every worker needs
    /// [keys.NAME] first. Run it again for a new disk, after a change of rights, or with the
    /// directory to which you have copied or moved the store
    #[command(after_help = "Examples:\n  \
                      spline backup store add offsite s3://backups/spline --endpoint \
                      https://s3.example.com\n  \
                      spline backup store add local /var/lib/spline/backups\n  \
                      spline backup store add local /mnt/larger/backups    # its new path")]
    Add {
        /// The store's name in this cluster
        name: String,
        /// s3://BUCKET/PREFIX, or the absolute path of a directory. Only workers that see it use it
        url: String,
        /// The S3 server. There is no default
        #[arg(long, value_name = "URL")]
        endpoint: Option<String>,
        /// The bucket's region, if the server wants one
        #[arg(long)]
        region: Option<String>,
        /// Only list, verify and restore its backups, and write nothing to it. A store that refuses
        /// writes is added so anyway
        #[arg(long)]
        read_only: bool,
    },
    /// List the stores
    #[command(alias = "list", after_help = "Example:\n  spline backup store ls")]
    Ls,
    /// Forget a store. Its backups stay in it. Refused while a task, a schedule or a restored
    /// volume uses it
    #[command(after_help = "Example:\n  spline backup store rm offsite")]
    Rm {
        /// The store's name
        name: String,
    },
}

pub(super) async fn run(
    client: &MdsClient,
    command: StoreCommand,
    output: Output,
) -> anyhow::Result<()> {
    match command {
        StoreCommand::Ls => output.print(&client.stores().await?, |stores| list(stores)),
        StoreCommand::Add { name, url, endpoint, region, read_only } => {
            let (endpoint, region) = (endpoint.unwrap_or_default(), region.unwrap_or_default());
            add(client, BackupStore { name, url, endpoint, region, read_only }, output).await
        }
        StoreCommand::Rm { name } => {
            let existed = client.remove_store(name.clone()).await?;
            let said =
                if existed { "is removed; its backups stay in it" } else { "does not exist" };
            output.print(&json!({ "name": name, "existed": existed }), |_| {
                format!("store {name} {said}")
            })
        }
    }
}

async fn add(client: &MdsClient, store: BackupStore, output: Output) -> anyhow::Result<()> {
    let name = &store.name;
    let added = client.add_store(store.clone()).await?;
    ensure!(
        added.read_only || !store.read_only,
        "the metadata server does not know --read-only, and has the store as writable; remove it, \
         and upgrade the cluster: store={name}"
    );
    added.warnings.iter().for_each(|warning| output.warn(warning));

    let said = match (added.existed, added.former_url.as_str()) {
        (false, _) => "is tested and added".to_owned(),
        (true, "") => "exists, and is tested again".to_owned(),
        (true, former) => format!("is tested, and has the path {} in place of {former}", store.url),
    };
    let access = if added.read_only { "; it is read-only" } else { "" };
    let fields = json!({
        "name": name,
        "existed": added.existed,
        "read_only": added.read_only,
        "former_url": Some(&added.former_url).filter(|url| !url.is_empty()),
    });
    output.print(&fields, |_| format!("store {name} {said}{access}"))
}

fn list(stores: &[BackupStore]) -> String {
    if stores.is_empty() {
        return "no stores; add one with: spline backup store add NAME URL".into();
    }
    let row = |BackupStore { name, url, endpoint, region, read_only }| {
        vec![name, url, endpoint, region, if read_only { "read-only" } else { "" }.to_owned()]
    };
    table(&["name", "url", "endpoint", "region", "note"], &[], stores.iter().cloned().map(row))
}
