//! `spline mds …`
//!
//! Called by `main`. Must not know generated types or how a table is drawn.

pub mod backup;

use crate::args;
use crate::commands::cluster::NotServing;
use crate::mds::MdsClient;
use crate::mds::members::{Group, Member};
use crate::ui::output::{Output, ago, table};
use anyhow::ensure;
use std::time::{Duration, Instant};

/// Longest wait for a removal. It takes a second, unless the majority is lost meanwhile.
const REMOVAL_LIMIT: Duration = Duration::from_secs(30);
/// Time between two calls while waiting for that.
const ASK_EVERY: Duration = Duration::from_millis(100);

/// Carries out one command on the metadata servers.
///
/// # Errors
/// The server's error, or that none answers. [`NotServing`] if the status was printed and shows no leader.
pub async fn run(command: args::Mds, mds: &[String], output: Output) -> anyhow::Result<()> {
    let client = MdsClient::connect_at_home(mds, output).await?;
    match command {
        args::Mds::Status => status(&client, output).await,
        args::Mds::Backup(command) => crate::commands::mds::backup::run(command, &client, output).await,
        args::Mds::Rm { id } => remove(&client, id, output).await,
    }
}

async fn status(client: &MdsClient, output: Output) -> anyhow::Result<()> {
    let group = client.members().await?;
    output.print(&group, |group| {
        table(
            &["id", "role", "address", "behind", "heard", "build"],
            &[0, 3, 4],
            group.members.iter().map(row),
        ) + &warnings(group)
    })?;
    ensure!(group.leader.is_some(), NotServing);
    Ok(())
}

async fn remove(client: &MdsClient, id: u32, output: Output) -> anyhow::Result<()> {
    client.remove_member(id).await?;
    let begun = Instant::now();
    loop {
        if let Ok(group) = client.members().await
            && group.leader.is_some()
            && group.members.iter().all(|member| member.id != id)
        {
            let answer = serde_json::json!({ "removed": id, "warnings": group.warnings });
            return output
                .print(&answer, |_| format!("metadata server {id} is removed\n{}", warnings(&group)));
        }
        ensure!(
            begun.elapsed() < REMOVAL_LIMIT,
            "the removal goes on once a majority answers, see spline mds status: id={id}"
        );
        tokio::time::sleep(ASK_EVERY).await;
    }
}

fn row(member: &Member) -> Vec<String> {
    let cell = |text: Option<String>| {
        if member.role == "leader" { "-".into() } else { text.unwrap_or_else(|| "?".into()) }
    };
    vec![
        member.id.to_string(),
        member.role.clone(),
        member.address.clone(),
        cell(member.behind.map(|behind| behind.to_string())),
        cell(member.heard_ms.map(ago)),
        member.version.clone(),
    ]
}

fn warnings(group: &Group) -> String {
    group.warnings.iter().map(|warning| format!("! {warning}\n")).collect()
}
