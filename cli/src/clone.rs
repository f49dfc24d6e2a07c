//! `spline clone` and `spline children`.
//!
//! Called by `main`. Must not know generated types, or how a clone reads through its layers.

use crate::args::value;
use crate::exit;
use crate::mds::MdsClient;
use crate::output::{Output, WrongUsage};
use spline_types::{ByteSize, VolumeName};

/// Commands on clones.
#[derive(clap::Subcommand, Debug)]
pub enum CloneCommand {
    /// Create a volume with the content of a snapshot or of another volume. It is usable at once, and takes space only for what is
    /// written to it
    #[command(after_help = format!("Example:\n  spline clone debian@golden vm2 --size 40G\n\n{}", exit::HELP))]
    Clone {
        /// VOLUME@SNAPSHOT, or a volume as it is now
        source: VolumeName,
        /// The new volume's name
        #[arg(value_parser = value::new_volume)]
        name: VolumeName,
        /// The new volume's size; must not be smaller than the source (default: that of the source)
        #[arg(long)]
        size: Option<ByteSize>,
        /// Changes nothing: it is ready when the command returns
        #[arg(long)]
        no_wait: bool,
    },
    /// List the clones that need a snapshot, or any snapshot of a volume
    #[command(after_help = "Example:\n  spline children debian@golden")]
    Children {
        /// VOLUME@SNAPSHOT, or a volume
        name: VolumeName,
    },
}

/// Carries out one command on clones.
///
/// # Errors
/// What the metadata server says, or that it does not answer.
pub async fn run(command: CloneCommand, mds: &[String], output: Output) -> anyhow::Result<()> {
    let client = MdsClient::connect_at_home(mds, output).await?;
    match command {
        CloneCommand::Clone { size: Some(ByteSize(0)), .. } => {
            Err(WrongUsage("a clone can not be smaller than its source, leave --size out: size=0".into())
                .into())
        }
        CloneCommand::Clone { source, name, size, .. } => {
            output.print(&client.create_clone(&source, &name, size).await?, |cloned| {
                let since = if cloned.existed { ", exists already" } else { "" };
                format!("{name}  {}  clone of {source}{since}", ByteSize(cloned.volume.size_bytes))
            })
        }
        CloneCommand::Children { name } => {
            output.print(&client.children(&name).await?, |names| names.join("\n"))
        }
    }
}
