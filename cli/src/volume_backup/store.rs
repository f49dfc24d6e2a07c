//! `spline backup store …`

use crate::mds::{MdsClient, backups::BackupStore};
use crate::output::{Output, table};
use serde_json::json;

/// Commands on stores.
#[derive(clap::Subcommand, Debug)]
pub enum StoreCommand {
    /// Add a store, after a worker has tested it. For S3, the worker.toml of every worker needs [keys.NAME] first
    #[command(
        after_help = "Examples:\n  spline backup store add offsite s3://backups/spline --endpoint https://s3.example.com\n  spline backup store add local /var/lib/spline/backups"
    )]
    Add {
        /// The store's name in this cluster
        name: String,
        /// s3://BUCKET/PREFIX, or the absolute path of a directory that all workers share
        url: String,
        /// The S3 server. There is no default
        #[arg(long, value_name = "URL")]
        endpoint: Option<String>,
        /// The bucket's region, if the server wants one
        #[arg(long)]
        region: Option<String>,
    },
    /// List the stores
    #[command(alias = "list", after_help = "Example:\n  spline backup store ls")]
    Ls,
    /// Forget a store. Its backups stay in it. Refused while a task, a schedule or a restored volume uses it
    #[command(after_help = "Example:\n  spline backup store rm offsite")]
    Rm {
        /// The store's name
        name: String,
    },
}

pub(super) async fn run(client: &MdsClient, command: StoreCommand, output: Output) -> anyhow::Result<()> {
    let (name, existed, said) = match command {
        StoreCommand::Ls => return output.print(&client.stores().await?, |stores| list(stores)),
        StoreCommand::Add { name, url, endpoint, region } => {
            let (endpoint, region) = (endpoint.unwrap_or_default(), region.unwrap_or_default());
            let existed = client.add_store(BackupStore { name: name.clone(), url, endpoint, region }).await?;
            (name, existed, if existed { "exists" } else { "is tested and added" })
        }
        StoreCommand::Rm { name } => {
            let existed = client.remove_store(name.clone()).await?;
            (name, existed, if existed { "is removed; its backups stay in it" } else { "does not exist" })
        }
    };
    output.print(&json!({ "name": name, "existed": existed }), |_| format!("store {name} {said}"))
}

fn list(stores: &[BackupStore]) -> String {
    if stores.is_empty() {
        return "no stores; add one with: spline backup store add NAME URL".into();
    }
    let row = |BackupStore { name, url, endpoint, region }| vec![name, url, endpoint, region];
    table(&["name", "url", "endpoint", "region"], &[], stores.iter().cloned().map(row))
}
