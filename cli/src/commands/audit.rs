//! `spline audit`
//!
//! Called by `main`. Must not know generated types or which actions there are.

use crate::flags::value;
use crate::mds::MdsClient;
use crate::mds::audit::Entry;
use crate::ui::output::{Output, table, unix_ms, utc};

/// What to show.
#[derive(Debug, clap::Args)]
pub struct Audit {
    #[command(flatten)]
    filter: Filter,
    /// Show this many entries, the newest that match
    #[arg(long, short = 'n', default_value_t = 50, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    last: u32,
    /// Show all that match
    #[arg(long, conflicts_with = "last")]
    all: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Filter {
    /// Only what was done to this volume, snapshot, host, store or the like
    #[arg(value_name = "NAME")]
    pub(crate) about: Option<String>,
    /// Only this action, such as volume.delete, or this kind, such as volume
    #[arg(long)]
    pub(crate) action: Option<String>,
    /// Only calls of this user
    #[arg(long)]
    pub(crate) user: Option<String>,
    /// Only calls from this host: its name or its IP address
    #[arg(long)]
    pub(crate) host: Option<String>,
    /// Only calls that have failed, or whose outcome is unknown
    #[arg(long)]
    pub(crate) failed: bool,
    /// Only from this time on: how long ago, such as 2h, or a time in UTC, such as 2026-03-01 or 2026-03-01T14:00
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(crate) since: Option<u64>,
    /// Only before this time
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(crate) until: Option<u64>,
    /// Only entries with a lower number: the page before
    #[arg(long, value_name = "NUMBER")]
    pub(crate) before: Option<u64>,
    /// Only entries with a higher number: what is new since then
    #[arg(long, value_name = "NUMBER")]
    pub(crate) after: Option<u64>,
}

/// Prints entries, the newest last.
///
/// # Errors
/// The metadata server's error, or that it does not answer.
pub async fn run(wanted: Audit, mds: &[String], output: Output) -> anyhow::Result<()> {
    let count = if wanted.all { u32::MAX } else { wanted.last };
    let client = MdsClient::connect_at_home(mds, output).await?;
    let mut entries = client.audit(wanted.filter, count.saturating_add(1)).await?;
    let has_older = entries.len() > count as usize;
    entries.truncate(count as usize);
    entries.reverse();
    output.print(&entries, |entries| {
        let Some(oldest) = entries.first() else { return "no entries".into() };
        let text =
            table(&["number", "time", "who", "from", "outcome", "what"], &[0], entries.iter().map(row));
        if has_older {
            format!("{text}\nfor older entries, add --before {} or --all", oldest.number)
        } else {
            text
        }
    })
}

fn row(entry: &Entry) -> Vec<String> {
    let who: Vec<&str> = [&entry.user, &entry.host].into_iter().filter_map(Option::as_deref).collect();
    let what = format!("{} {}", entry.action, entry.details);
    vec![
        entry.number.to_string(),
        utc(entry.time_unix_ms),
        if who.is_empty() { "-".into() } else { who.join("@") },
        entry.address.clone().unwrap_or_else(|| "local".into()),
        entry.outcome.clone(),
        entry.error.iter().fold(what, |what, error| format!("{} ({error})", what.trim_end())),
    ]
}

/// Milliseconds since 1970.
fn time(text: &str) -> Result<u64, String> {
    let dated = |rest| format!("{}{rest}", text.trim_end_matches('Z')).parse::<chrono::NaiveDateTime>().ok();
    // A plus means the future, and a long number is a date or a Unix time.
    let is_ago = !text.starts_with('+') && (text.len() < 8 || text.contains(char::is_alphabetic));
    match (["", ":00", "T00:00:00"].into_iter().find_map(dated), value::seconds(text)) {
        (Some(time), _) => Ok(time.and_utc().timestamp_millis().try_into().unwrap_or(0)),
        (None, Ok(seconds)) if is_ago => Ok(unix_ms().saturating_sub(u64::from(seconds) * 1000)),
        (None, _) => Err("write how long ago, such as 2h, or a time in UTC, such as 2026-03-01T14:00".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_read_as_it_is_printed_or_shorter() {
        for text in ["2026-03-01", "2026-03-01T00:00", "2026-03-01T00:00:00Z"] {
            assert_eq!(time(text).map(utc).as_deref(), Ok("2026-03-01T00:00:00Z"));
        }
        assert!(time("2h").unwrap() <= unix_ms() - 7_200_000);
        assert!(time("2026-02-30").is_err() && time("yesterday").is_err());
    }
}
