//! `spline audit`
//!
//! Called by `main`. Must not know generated types or which actions there are.

use crate::mds_connection::Caller;
use crate::ui::output::{table, utc};
use spline_admin::audit::AuditEntry;
use spline_admin::audit::AuditFilter;

/// What to show.
#[derive(Debug, clap::Args)]
pub(crate) struct Audit {
    #[command(flatten)]
    filter: FilterFlags,
    /// Show this many entries, the newest that match
    #[arg(
        long,
        short = 'n',
        default_value_t = 50,
        value_name = "COUNT",
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    last: u32,
    /// Show all that match
    #[arg(long, conflicts_with = "last")]
    all: bool,
}

#[derive(Debug, clap::Args)]
struct FilterFlags {
    /// Only what was done to this volume, snapshot, host, store or the like
    #[arg(value_name = "NAME")]
    about: Option<String>,
    /// Only this action, such as volume.delete, or this kind, such as volume
    #[arg(long)]
    action: Option<String>,
    /// Only calls of this user
    #[arg(long)]
    user: Option<String>,
    /// Only calls from this host: its name or its IP address
    #[arg(long)]
    host: Option<String>,
    /// Only calls that have failed, or whose outcome is unknown
    #[arg(long)]
    failed: bool,
    /// Only from this time on: how long ago, such as 2h, or a time in UTC, such as 2026-03-01 or
    /// 2026-03-01T14:00
    #[arg(long, value_name = "TIME", value_parser = crate::flags::value::time)]
    since: Option<u64>,
    /// Only before this time
    #[arg(long, value_name = "TIME", value_parser = crate::flags::value::time)]
    until: Option<u64>,
    /// Only entries with a lower number: the page before
    #[arg(long, value_name = "NUMBER")]
    before: Option<u64>,
    /// Only entries with a higher number: what is new since then
    #[arg(long, value_name = "NUMBER")]
    after: Option<u64>,
}

impl From<FilterFlags> for AuditFilter {
    fn from(flags: FilterFlags) -> Self {
        let FilterFlags { about, action, user, host, failed, since, until, before, after } = flags;
        Self { about, action, user, host, failed, since, until, before, after }
    }
}

/// Prints entries, the newest last.
///
/// # Errors
/// The metadata server's error, or that it does not answer.
pub(crate) async fn run(args: Audit, caller: &Caller) -> anyhow::Result<()> {
    let count = if args.all { u32::MAX } else { args.last };
    let (client, output) = (caller.connect().await?, caller.output);
    let mut entries = client.audit(args.filter.into(), count.saturating_add(1)).await?;
    let has_older = entries.len() > count as usize;
    entries.truncate(count as usize);
    entries.reverse();
    output.print(&entries, |entries| {
        let Some(oldest) = entries.first() else { return "no entries".into() };
        let text = table(
            &["number", "time", "who", "from", "outcome", "what"],
            &[0],
            entries.iter().map(row),
        );
        if has_older {
            format!("{text}\nfor older entries, add --before {} or --all", oldest.number)
        } else {
            text
        }
    })
}

fn row(entry: &AuditEntry) -> Vec<String> {
    let who: Vec<&str> =
        [&entry.user, &entry.host].into_iter().filter_map(Option::as_deref).collect();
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::value::time;
    use crate::ui::output::unix_ms;

    #[test]
    fn a_time_is_read_as_it_is_printed_or_shorter() {
        for text in ["2026-03-01", "2026-03-01T00:00", "2026-03-01T00:00:00Z"] {
            assert_eq!(time(text).map(utc).as_deref(), Ok("2026-03-01T00:00:00Z"));
        }
        assert!(time("2h").unwrap() <= unix_ms() - 7_200_000);
        for bad in ["2026-02-30", "yesterday", "20260301", "2026-03-01T14:00:00+02:00"] {
            assert!(time(bad).is_err(), "{bad}");
        }
        assert_eq!(time("2026-3-1T14:02:07.5Z"), Ok(1_772_373_727_500));
        assert_eq!(time("9999-12-31"), Ok(253_402_214_400_000));
    }
}
