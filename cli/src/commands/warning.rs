//! `spline warning …`, and the causes as the status prints them.

use crate::flags::value;
use crate::mds_connection::Caller;
use crate::ui::output::{counted, rough_duration, table};
use serde_json::json;
use spline_admin::cluster::Cause;

/// Commands on warnings.
#[derive(clap::Subcommand, Debug)]
pub(crate) enum WarningCommand {
    /// List the warnings with their ids, also the muted ones
    #[command(after_help = "Example:\n  spline warning ls")]
    Ls,
    /// Hide a warning from the status, the console and the webhooks. It comes back if it becomes
    /// critical. The first line of the status, its exit status and the metrics stay as they are
    #[command(after_help = "Examples:\n  \
                            spline warning mute host_down:host3 --for 4h\n  \
                            spline warning mute disk_failing --for 7d      all of this kind")]
    Mute {
        /// Its id, as `warning ls` shows it; or its kind, which stands before the colon
        id: String,
        /// For how long, at most 30d
        #[arg(
            long = "for",
            value_name = "DURATION",
            default_value = "1d",
            value_parser = value::seconds
        )]
        seconds: u32,
    },
    /// End a mute
    #[command(after_help = "Example:\n  spline warning unmute host_down:host3")]
    Unmute {
        /// As it was given to `warning mute`
        id: String,
    },
}

/// Executes one command on warnings.
///
/// # Errors
/// What the metadata server says, or that it does not answer.
pub(crate) async fn run(command: WarningCommand, caller: &Caller) -> anyhow::Result<()> {
    let (client, output) = (caller.connect().await?, caller.output);
    match command {
        WarningCommand::Ls => output.print(&client.status().await?.causes, |causes| list(causes)),
        WarningCommand::Mute { id, seconds } => {
            client.mute(id.clone(), seconds).await?;
            output.print(&json!({ "id": id, "seconds": seconds }), |_| {
                format!("{id} is muted for {}", rough_duration(seconds.into()))
            })
        }
        WarningCommand::Unmute { id } => {
            let existed = client.unmute(id.clone()).await?;
            output.print(&json!({ "id": id, "existed": existed }), |_| match existed {
                true => format!("{id} is no longer muted"),
                false => format!("{id} has no mute of its own; its kind may have one"),
            })
        }
    }
}

/// Each cause that is not muted, with its effects and its next step below it.
pub(crate) fn describe(causes: &[Cause]) -> String {
    let (audible, muted): (Vec<_>, Vec<_>) = causes.iter().partition(|it| it.muted_ms == 0);
    let mut text = String::new();
    for cause in audible {
        text += &format!("! {}\n", cause.text);
        text.extend(cause.effects.iter().map(|effect| format!("  - {}\n", effect.text)));
        if !cause.next_step.is_empty() {
            text += &format!("  next: {}\n", cause.next_step);
        }
    }

    if !muted.is_empty() {
        text +=
            &format!("muted: {}; see spline warning ls\n", counted(muted.len() as u64, "warning"));
    }
    text
}

fn list(causes: &[Cause]) -> String {
    if causes.is_empty() {
        return "no warnings".into();
    }

    let row = |cause: &Cause| {
        let muted = match cause.muted_ms {
            0 => "-".to_owned(),
            ms => format!("{} left", rough_duration(ms.div_ceil(1000))),
        };
        vec![cause.id.clone(), cause.severity.clone(), muted, cause.text.clone()]
    };
    table(&["id", "severity", "muted", "text"], &[], causes.iter().map(row))
}
