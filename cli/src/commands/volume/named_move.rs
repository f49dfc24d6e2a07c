//! `spline volume move` with one name. The metadata server has a gateway do the work, so the
//! command runs on any host, and only shows the progress.

use crate::gateway_admin::VolumeMove;
use crate::ui::output::Output;
use crate::ui::progress::{Interrupt, Progress, ProgressFlags, Unit};
use crate::ui::wait;
use anyhow::{Context, bail};
use spline_admin::MdsClient;
use spline_admin::moves::NewMove;
use spline_admin::states::MoveState;
use spline_admin::volumes::{RunningMove, Volume};
use spline_types::{ByteSize, VolumeName};
use std::time::{Duration, Instant};

/// A shorter wait of the move is not told.
const QUIET_FOR: Duration = Duration::from_secs(3);
/// For how long the command outlasts metadata servers that do not answer.
const SILENCE_LIMIT: Duration = Duration::from_mins(1);

/// One run of the command.
pub(super) struct NamedMove<'a> {
    pub(super) client: MdsClient,
    pub(super) name: &'a VolumeName,
    pub(super) output: Output,
}

impl NamedMove<'_> {
    /// Begins the move, and follows it unless `progress` is missing.
    pub(super) async fn run(
        &self,
        new: &NewMove,
        progress: Option<ProgressFlags>,
    ) -> anyhow::Result<()> {
        let Self { client, name, output } = self;
        let before = client.start_move(name, new).await?;
        let Some(running) = &before.moving else {
            let text = format!("{name} is {} already", place(&before.pool, !before.key.is_empty()));
            return output.print(&report(&before, MoveState::Done), |_| text);
        };
        let Some(flags) = progress else {
            let text = format!("{name} is being moved; spline volume info {name} shows how far");
            return output.print(&report(&before, running.state.clone()), |_| text);
        };

        let mut progress = Progress::new(format!("moving {name}"), Unit::Bytes, flags, *output);
        let followed = self.follow(running.copy_id, &mut progress);
        let after = Interrupt::catch()?.or(followed).await.with_context(|| {
            format!(
                "interrupted, but the move goes on; repeat the command to follow it, or run spline \
                 volume move --cancel {name}"
            )
        })??;
        drop(progress);

        let old_copy = match before.snapshots {
            0 => "its old copy is deleted, or waits in the trash".to_owned(),
            count => format!(
                "its snapshots ({count}) stay in the pool in which they were taken, and keep an old \
                 copy there until they are deleted; they can be cloned, but not rolled back to"
            ),
        };
        let now = place(&after.pool, !after.key.is_empty());
        output.print(&report(&after, MoveState::Done), |_| {
            format!("{name} is {now} now; {old_copy}\nback up the metadata: older backups lack this move")
        })
    }

    /// Returns the volume when its new copy has the name.
    async fn follow(&self, copy_id: u64, progress: &mut Progress) -> anyhow::Result<Volume> {
        let name = self.name;
        let (mut heard, mut copied, mut told) = (Instant::now(), Instant::now(), String::new());
        loop {
            wait::pause().await;
            let volume = match self.client.find(name).await {
                Ok(found) => found.with_context(|| format!("{name} was deleted or renamed"))?,
                Err(_) if heard.elapsed() < SILENCE_LIMIT => continue,
                Err(error) => {
                    return Err(error).context("the move goes on, but can not be followed");
                }
            };
            heard = Instant::now();

            let Some(running) = volume.moving.as_ref().filter(|it| it.copy_id == copy_id) else {
                // Ids only grow, also if a further move has followed at once.
                anyhow::ensure!(
                    volume.id >= copy_id,
                    "{name} has not moved: it was cancelled, by a command or because guests need \
                     the space of its copy"
                );
                return Ok(volume);
            };
            match &running.state {
                MoveState::Failed => bail!(
                    "{name} has not moved; repeat the command, or delete the unfinished copy with \
                     spline volume move --cancel {name}: {}",
                    running.reason
                ),
                MoveState::Copying => {
                    copied = Instant::now();
                    progress.show(running.done_bytes, Some(volume.size_bytes));
                }
                _ if copied.elapsed() >= QUIET_FOR && running.reason != told => {
                    told.clone_from(&running.reason);
                    progress.clear();
                    self.output.warn(&format!("the move waits: {told}"));
                }
                _ => {}
            }
        }
    }

    /// Ends the volume's move, and says so. Returns false if there is none that keeps its name.
    pub(super) async fn cancel(&self) -> anyhow::Result<bool> {
        let volume = self.client.find(self.name).await?;
        let Some(volume) = volume.filter(|it| it.moving.is_some()) else { return Ok(false) };
        let name = self.name;
        anyhow::ensure!(self.client.cancel_move(name).await?, "too late, {name} has moved");

        let text = format!("the move of {name} is cancelled, and its unfinished copy is deleted");
        self.output.print(&report(&volume, MoveState::Cancelled), |_| text).map(|()| true)
    }
}

/// Waits for the encrypted copy that a tenant with a key gets in place of a plain clone or restore.
/// Returns any other volume as it is.
pub(crate) async fn until_encrypted(
    client: &MdsClient,
    name: &VolumeName,
    volume: Volume,
    flags: ProgressFlags,
    output: Output,
) -> anyhow::Result<Volume> {
    let Some(running) = volume.encryption() else { return Ok(volume) };

    let named = NamedMove { client: client.clone(), name, output };
    let mut progress = Progress::new(format!("encrypting {name}"), Unit::Bytes, flags, output);
    let followed = named.follow(running.copy_id, &mut progress);
    let ended = Interrupt::catch()?.or(followed).await.context("interrupted").flatten();
    ended.with_context(|| {
        format!("{name} can be used once it is encrypted, which goes on unless you delete it")
    })
}

/// How far a move is, in words.
pub(super) fn progress(volume: &Volume, running: &RunningMove) -> String {
    let detail = match &running.state {
        MoveState::Copying => {
            format!(", {} of {}", ByteSize(running.done_bytes), ByteSize(volume.size_bytes))
        }
        _ if running.reason.is_empty() => String::new(),
        _ => format!(", {}", running.reason),
    };
    format!("to be {}: {}{detail}", place(&running.pool, running.encrypted), running.state)
}

fn place(pool: &str, is_encrypted: bool) -> String {
    format!("{} in pool {pool}", if is_encrypted { "encrypted" } else { "plain" })
}

/// The JSON that the form with two names has too.
fn report(volume: &Volume, state: MoveState) -> VolumeMove {
    let running = volume.moving.as_ref();
    VolumeMove {
        source: volume.name.clone(),
        destination: volume.name.clone(),
        state,
        size_bytes: volume.size_bytes,
        done_bytes: running.map_or(volume.size_bytes, |it| it.done_bytes),
        bytes_per_second: running.map_or(0, |it| it.bytes_per_second),
        ..VolumeMove::default()
    }
}
