//! `spline cluster set`

use crate::mds_connection::Caller;
use crate::ui::output::{WrongUsage, pairs};
use std::collections::BTreeMap;

/// Changes settings, each given as `KEY=VALUE`, and prints all.
///
/// # Errors
/// Wrong usage; the metadata server's error, or that it does not answer.
pub(crate) async fn run(settings: &[String], yes: bool, caller: &Caller) -> anyhow::Result<()> {
    let mut changes = BTreeMap::new();
    for setting in settings {
        let wrong = || {
            WrongUsage(format!(
                "write each setting once, as KEY=VALUE, such as replicas=3: value={setting:?}"
            ))
        };
        let (key, value) = setting.split_once('=').ok_or_else(wrong)?;
        anyhow::ensure!(changes.insert(key.to_owned(), value.to_owned()).is_none(), wrong());
    }

    let (client, output) = (caller.connect().await?, caller.output);
    let replicas =
        |settings: &BTreeMap<String, String>| settings.get("replicas")?.parse::<u32>().ok();
    if !yes
        && let Some(wanted @ 1..) = replicas(&changes)
        && let Some(now) = replicas(&client.settings(BTreeMap::new()).await?)
    {
        let why = format!(
            "this deletes copies of all data, add --yes if you want that: replicas={wanted} \
             now={now}"
        );
        anyhow::ensure!(wanted >= now, WrongUsage(why));
    }

    let wanted = replicas(&changes);
    let all = client.settings(changes).await?;
    crate::flags::replicas::warn_of_two(wanted, output);
    output.print(&all, |all| {
        pairs(&all.iter().map(|(key, value)| (key.as_str(), value.clone())).collect::<Vec<_>>())
    })
}
