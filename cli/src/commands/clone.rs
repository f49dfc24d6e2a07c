//! `spline clone` and `spline children`.
//!
//! Called by `main`. Must not know generated types, or how a clone reads through its layers.

use super::volume::named_move::until_encrypted;
use crate::flags::attributes::AttributeFlags;
use crate::flags::size::NewSize;
use crate::flags::value;
use crate::mds_connection::Caller;
use crate::ui::exit_status::{Refusal, help_with_example};
use crate::ui::output::WrongUsage;
use crate::ui::progress::ProgressFlags;
use spline_admin::MdsClient;
use spline_types::{ByteSize, VolumeName};

/// Commands on clones.
#[derive(clap::Subcommand, Debug)]
pub(crate) enum CloneCommand {
    /// Create a volume with the content of a snapshot or of another volume. It is usable at once,
    /// and takes space only for what is written to it. A tenant with a key gets an encrypted copy
    /// of a plain source instead
    #[command(after_help = help_with_example("spline clone debian@golden vm2 --size 40G"))]
    Clone {
        /// VOLUME@SNAPSHOT, or a volume as it is now
        source: VolumeName,
        /// The new volume's name
        #[arg(value_parser = value::new_volume)]
        name: VolumeName,
        /// The new volume's size; must not be smaller than the source. With +, what to add
        /// (default: that of the source)
        #[arg(long, allow_hyphen_values = true)]
        size: Option<NewSize>,
        #[command(flatten)]
        attributes: AttributeFlags,
        /// Do not wait for an encrypted copy. Any other clone is ready when the command returns
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        progress: ProgressFlags,
    },
    /// List the clones that need a snapshot, or any snapshot of a volume
    #[command(after_help = "Example:\n  spline children debian@golden")]
    Children {
        /// VOLUME@SNAPSHOT, or a volume
        name: VolumeName,
    },
}

/// Executes one command on clones.
///
/// # Errors
/// What the metadata server says, or that it does not answer.
pub(crate) async fn run(command: CloneCommand, caller: &Caller) -> anyhow::Result<()> {
    let (client, output) = (caller.connect().await?, caller.output);
    match command {
        CloneCommand::Clone { size: Some(NewSize::Total(ByteSize(0))), .. } => Err(WrongUsage(
            "a clone can not be smaller than its source, leave --size out: size=0".into(),
        )
        .into()),
        CloneCommand::Clone { source, name, size, attributes, no_wait, progress } => {
            let size = match size {
                Some(size) => Some(size.total(size_of(&client, &source)).await?),
                None => None,
            };
            let mut cloned = client.create_clone(&source, &name, size, &attributes.get()).await?;
            let what =
                if cloned.volume.encryption().is_some() { "encrypted copy" } else { "clone" };
            if !no_wait {
                cloned.volume =
                    until_encrypted(&client, &name, cloned.volume, progress, output).await?;
            }
            crate::volume_names::warn_of_pool(&client, &cloned.volume, output).await;
            output.print(&cloned, |cloned| {
                let since = if cloned.existed { ", exists already" } else { "" };
                let (size, hint) =
                    (ByteSize(cloned.volume.size_bytes), super::fs::mount_hint(&cloned.volume));
                format!("{name}  {size}  {what} of {source}{since}{hint}")
            })
        }
        CloneCommand::Children { name } => {
            output.print(&client.children(&name).await?, |names| names.join("\n"))
        }
    }
}

/// The size of a volume or a snapshot, bytes.
async fn size_of(client: &MdsClient, source: &VolumeName) -> anyhow::Result<u64> {
    let Some((volume, name)) = source.snapshot() else {
        return Ok(client.get(source).await?.size_bytes);
    };
    let found = client
        .snapshots(Some(&volume), false)
        .await?
        .into_iter()
        .find(|it| it.name == name.as_str());
    let missing = || {
        Refusal::NotFound(format!(
            "no such snapshot, see `spline snapshot ls {volume}`: name={source}"
        ))
    };
    Ok(found.ok_or_else(missing)?.size_bytes)
}
