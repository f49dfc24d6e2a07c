//! `spline quota …`

use crate::flags::size;
use crate::mds_connection::Caller;
use crate::ui::output::table;
use spline_admin::pools::{Quota, QuotaLimit};
use spline_types::ByteSize;

/// Commands on quotas.
#[derive(clap::Subcommand, Debug)]
pub(crate) enum QuotaCommand {
    /// Limit the volumes whose names begin with a prefix. A limit that is not named stays as it is
    #[command(
        group = clap::ArgGroup::new("limits").required(true).multiple(true),
        after_help = "Examples:\n  \
                      spline quota set team-a/ --size 10T --volumes 200\n  \
                      spline quota set team-a/ --volumes none"
    )]
    Set {
        /// The beginning of the names, such as team-a/
        prefix: String,
        /// Most that their sizes may add up to, whatever is written to them; or none
        #[arg(long, group = "limits", value_parser = bytes)]
        size: Option<Limit>,
        /// Most volumes; or none
        #[arg(long, group = "limits", value_name = "COUNT", value_parser = count)]
        volumes: Option<Limit>,
    },
    /// List the quotas, and how much of each is used
    #[command(after_help = "Example:\n  spline quota ls")]
    Ls,
    /// Remove a quota
    #[command(after_help = "Example:\n  spline quota rm team-a/")]
    Rm {
        /// Its prefix
        prefix: String,
    },
}

/// A limit that was given.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit(QuotaLimit);

fn bytes(text: &str) -> Result<Limit, String> {
    Ok(Limit(if text == "none" { None } else { Some(size::total(text)?.0) }))
}

fn count(text: &str) -> Result<Limit, &'static str> {
    match text.parse() {
        _ if text == "none" => Ok(Limit(None)),
        Ok(count) if !text.starts_with('+') => Ok(Limit(Some(count))),
        _ => Err("write the total as a whole number, or none"),
    }
}

/// Executes one command on quotas.
///
/// # Errors
/// What the metadata server says, or that it does not answer.
pub(crate) async fn run(command: QuotaCommand, caller: &Caller) -> anyhow::Result<()> {
    let (client, output) = (caller.connect().await?, caller.output);
    match command {
        QuotaCommand::Ls => output.print(&client.quotas().await?, |quotas| list(quotas)),
        QuotaCommand::Set { prefix, size, volumes } => {
            let [size, volumes] = [size, volumes].map(|limit| limit.map(|Limit(limit)| limit));
            let quota = client.set_quota(&prefix, size, volumes).await?;
            if quota.max_bytes.is_some_and(|max| quota.promised_bytes > max)
                || quota.max_volumes.is_some_and(|max| quota.volumes > max)
            {
                output.warn("the volumes exceed this quota already; they stay as they are");
            }
            output.print(&quota, |quota| list(std::slice::from_ref(quota)))
        }
        QuotaCommand::Rm { prefix } => {
            let existed = client.quotas().await?.iter().any(|quota| quota.prefix == prefix);
            client.set_quota(&prefix, Some(None), Some(None)).await?;
            let text = if existed { "is removed" } else { "does not exist" };
            let json = serde_json::json!({ "prefix": prefix, "existed": existed });
            output.print(&json, |_| format!("the quota of {prefix} {text}"))
        }
    }
}

fn list(quotas: &[Quota]) -> String {
    if quotas.is_empty() {
        return "no quotas; set one with: spline quota set PREFIX --size SIZE".into();
    }

    let row = |quota: &Quota| {
        vec![
            quota.prefix.clone(),
            ByteSize(quota.promised_bytes).to_string(),
            quota.max_bytes.map_or("-".into(), |max| ByteSize(max).to_string()),
            quota.volumes.to_string(),
            quota.max_volumes.map_or("-".into(), |max| max.to_string()),
        ]
    };
    let titles = ["prefix", "promised", "max size", "volumes", "max volumes"];
    table(&titles, &[1, 2, 3, 4], quotas.iter().map(row))
}
