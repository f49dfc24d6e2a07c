//! `spline volume move`. With two names, the gateway of this host does the work. The command
//! creates a destination in the cluster, shows progress, and starts the move again if the gateway
//! is replaced. For one name, see [`super::named_move`].

use super::named_move::NamedMove;
use crate::flags::attributes::LabelFlags;
use crate::flags::value::{self, is_of_cluster};
use crate::flags::{GatewayAddress, size};
use crate::gateway_admin::{GatewayAdmin, LocatedVolume, TryAgain, VolumeMove};
use crate::mds_connection::Caller;
use crate::ui::confirmation;
use crate::ui::exit_status::{Refusal, if_found};
use crate::ui::output::{Output, WrongUsage};
use crate::ui::progress::{Interrupt, Progress, ProgressFlags, Unit};
use anyhow::{Context, bail, ensure};
use spline_admin::moves::NewMove;
use spline_admin::states::MoveState;
use spline_admin::volumes::{Attributes, Volume, VolumeSpec};
use spline_types::BlockSize;
use spline_types::limits::MOVE_RATE_MIN;
use spline_types::{LabelChange, PoolName, VolumeName};
use std::time::{Duration, Instant};

pub(super) const EXAMPLES: &str = "Examples:\n  \
    spline volume move db --pool fast --encrypt\n  \
    spline volume move rbd:vms/web1 web1 --rate 200M\n  \
    spline volume move web1 file:/var/lib/spline/images/web1.img\n  \
    spline volume move --cancel web1";

/// Time between two looks at a move, and between two attempts to start it.
const LOOK_EVERY: Duration = Duration::from_millis(50);
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// For how long a move may fail to get under way.
const START_LIMIT: Duration = Duration::from_mins(1);
/// How often the copy may begin.
const COPIES_MAX: u32 = 10;

/// The flags that do something else than move.
const ACTIONS: [&str; 3] = ["cancel", "forget", "complete"];

/// What to move, and how.
#[derive(clap::Args, Debug)]
pub(crate) struct MoveFlags {
    /// A volume of the cluster, file:/abs/path or rbd:pool/image
    #[arg(value_parser = volume)]
    source: VolumeName,
    /// Likewise. It is created; if it exists, it must be empty and have the same size. Without it,
    /// a volume of the cluster keeps its name
    #[arg(value_parser = destination, required_unless_present_any = ["pool", "encrypt", "cancel", "forget", "complete"])]
    destination: Option<VolumeName>,
    /// The pool of a destination in the cluster (default: that of the source, or the pool named
    /// default)
    #[arg(long, value_name = "NAME", conflicts_with_all = ACTIONS)]
    pool: Option<PoolName>,
    /// Encrypt a destination in the cluster, as it is anyway if the source is encrypted
    #[arg(long, conflicts_with_all = ACTIONS)]
    encrypt: bool,
    #[command(flatten)]
    labels: LabelFlags,
    /// Copy at most this much in a second, such as 100M, or none. Repeat the command to change it
    /// (default: none; the copy always gives way to a busy guest)
    #[arg(long, value_name = "SIZE", value_parser = rate, conflicts_with_all = ACTIONS)]
    rate: Option<u64>,
    /// Return when the copy has begun. It goes on, as it does after Ctrl-C. With two names,
    /// nobody starts it again then if the gateway is replaced
    #[arg(long, conflicts_with_all = ACTIONS)]
    no_wait: bool,
    /// Stop the move of SOURCE, unless it has switched
    #[arg(long, conflicts_with_all = ["destination", "forget", "complete"])]
    cancel: bool,
    /// Let the name SOURCE mean the kept source again, which lacks all writes since the switch.
    /// Or make an unfinished destination usable as it is. Asks for confirmation first
    #[arg(long, conflicts_with_all = ["destination", "complete"])]
    forget: bool,
    /// After a restore of the metadata: declare that the move to this volume had ended
    #[arg(long, conflicts_with = "destination")]
    complete: bool,
    /// Copy the bytes as they are, although the source looks like another image format, or the
    /// name of the destination promises one
    #[arg(long, value_parser = ["raw"], requires = "destination")]
    format: Option<String>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    progress: ProgressFlags,
    #[command(flatten)]
    at: GatewayAddress,
}

fn volume(text: &str) -> Result<VolumeName, String> {
    if text.contains('@') {
        return Err("a snapshot does not move, this needs a volume".into());
    }
    value::exported(text)?.parse()
}

fn destination(text: &str) -> Result<VolumeName, String> {
    if is_of_cluster(text) { value::new_volume(text) } else { volume(text) }
}

fn rate(text: &str) -> Result<u64, String> {
    match text {
        "none" => Ok(0),
        _ => Some(size::total(text)?.0)
            .filter(|rate| *rate >= MOVE_RATE_MIN)
            .ok_or_else(|| "write at least 1K, such as 100M, or none".into()),
    }
}

pub(super) async fn run(flags: &MoveFlags, caller: &Caller) -> anyhow::Result<()> {
    let (MoveFlags { source, pool, encrypt, labels, .. }, output) = (flags, caller.output);
    let Some(destination) = &flags.destination else {
        return with_one_name(flags, caller).await;
    };
    let usage = |why| WrongUsage(format!("{why}: destination={destination}"));
    ensure!(source != destination, usage("the destination needs a name of its own"));
    ensure!(
        is_of_cluster(destination.as_str())
            || (pool.is_none() && !encrypt && labels.labels.is_empty()),
        usage("--pool, --encrypt and --label are for a destination in the cluster")
    );

    let mut follower = Follower {
        flags,
        destination,
        caller,
        gateway: GatewayAdmin::connect(&flags.at.admin).await?,
        progress: Progress::new(format!("moving {source}"), Unit::Bytes, flags.progress, output),
        rate: flags.rate,
        is_prepared: false,
        created_id: None,
        has_copied: false,
    };
    let moved = Interrupt::catch()?.or(follower.until_done()).await.with_context(|| {
        format!(
            "interrupted, but a move that has begun goes on; repeat the command to follow it, or \
             run spline volume move --cancel {source}"
        )
    })??;
    drop(follower);

    output.print(&moved, |moved| match &moved.state {
        MoveState::Done => format!(
            "moved {0} to {destination}\n{0} is kept and leads there; delete it when all exports \
             use the new name",
            moved.source
        ),
        _ => format!("{moved}; spline gateway status shows how far it is"),
    })
}

async fn with_one_name(flags: &MoveFlags, caller: &Caller) -> anyhow::Result<()> {
    let (name, output) = (&flags.source, caller.output);
    let usage = |why| WrongUsage(format!("{why}: volume={name}"));
    ensure!(
        flags.labels.labels.is_empty(),
        usage("--label needs a destination; see spline volume label")
    );
    if flags.forget {
        return forget(flags, output).await;
    }
    if !is_of_cluster(name.as_str()) {
        ensure!(flags.cancel, usage("a file or an image moves to a destination, name one"));
        return cancel(flags, output).await;
    }

    let client = match caller.connect().await {
        // A move with two names can be cancelled without the metadata servers.
        Err(_) if flags.cancel => return cancel(flags, output).await,
        client => client?,
    };
    if flags.complete {
        let is_in_doubt = client.get(name).await?.move_in_doubt;
        let volume = client.complete_move(name).await?;
        return output.print(&volume, |it| {
            if is_in_doubt {
                format!("{} is the valid copy now; check its settings and schedules", it.name)
            } else {
                format!("no move to {name} is in doubt; nothing was changed")
            }
        });
    }

    let named = NamedMove { client, name, output };
    if flags.cancel {
        return if named.cancel().await? { Ok(()) } else { cancel(flags, output).await };
    }
    let new = NewMove { pool: flags.pool.clone(), encrypt: flags.encrypt, rate: flags.rate };
    named.run(&new, (!flags.no_wait).then_some(flags.progress)).await
}

async fn cancel(flags: &MoveFlags, output: Output) -> anyhow::Result<()> {
    let gateway = GatewayAdmin::connect(&flags.at.admin).await?;
    let ended = gateway.cancel_move(flags.source.as_str()).await?;
    let VolumeMove { source, destination, state, .. } = &ended;
    ensure!(
        *state != MoveState::Done,
        Refusal::Differs(format!(
            "too late, the move has switched: {source} leads to {destination}"
        ))
    );
    ensure!(
        *state != MoveState::Interrupted,
        "{ended}; a command that waits for it starts it again, end that"
    );

    output.print(&ended, |_| match state {
        MoveState::Cancelled => format!(
            "{ended}; repeat the move later. Delete {destination} only if this move has made it, \
             and no other move has finished since"
        ),
        _ => ended.to_string(),
    })
}

async fn forget(flags: &MoveFlags, output: Output) -> anyhow::Result<()> {
    let name = flags.source.as_str();
    if !flags.yes {
        confirmation::ensure_can_ask(&format!("add --yes: volume={name}"))?;
        let question =
            format!("let {name} mean its own content, although that may be stale or incomplete?");
        ensure!(confirmation::confirmed(&question)?, "nothing was changed: volume={name}");
    }

    let moved_to = GatewayAdmin::connect(&flags.at.admin).await?.forget_move(name).await?;
    let json = serde_json::json!({ "source": name, "destination": moved_to });
    output.print(&json, |_| forgotten(name, &moved_to))
}

fn forgotten(name: &str, moved_to: &str) -> String {
    match moved_to {
        // The gateway answers alike for an unfinished destination and for a volume without a move.
        "" => format!(
            "{name} had not moved; nothing was changed, unless it was the destination of an \
             unfinished move, which can now be used as it is"
        ),
        _ => format!(
            "{name} no longer leads to {moved_to}, but to its own content, which lacks all writes \
             since the switch"
        ),
    }
}

/// Takes one move to its end.
struct Follower<'a> {
    flags: &'a MoveFlags,
    destination: &'a VolumeName,
    caller: &'a Caller,
    gateway: GatewayAdmin,
    progress: Progress,
    /// As last seen, because another command may change it.
    rate: Option<u64>,
    is_prepared: bool,
    /// The destination that this command has created, while the source is known not to lead there.
    created_id: Option<u64>,
    /// The last attempt has got as far as the copy.
    has_copied: bool,
}

impl Follower<'_> {
    async fn until_done(&mut self) -> anyhow::Result<VolumeMove> {
        let (mut copies, mut since) = (0, Instant::now());
        let mut told = String::new();
        loop {
            let why = match self.attempt().await {
                Err(error) if error.is::<TryAgain>() => format!("{error:#}"),
                Err(error) => {
                    self.delete_unused_destination().await;
                    return Err(error);
                }
                moved => return moved,
            };
            if std::mem::take(&mut self.has_copied) {
                (copies, since) = (copies + 1, Instant::now());
            }
            ensure!(
                copies < COPIES_MAX && since.elapsed() < START_LIMIT,
                "the move is interrupted again and again; delete neither volume, and repeat the \
                 command later: {why}"
            );

            if why != told {
                self.progress.clear();
                let warning = format!("the move is interrupted, and is started again: {why}");
                self.caller.output.warn(&warning);
                told = why;
            }
            tokio::time::sleep(RETRY_AFTER).await;
            if let Ok(gateway) = GatewayAdmin::connect(&self.flags.at.admin).await {
                self.gateway = gateway;
            }
        }
    }

    async fn attempt(&mut self) -> anyhow::Result<VolumeMove> {
        let created_id = self.created_id.take();
        let source = self.gateway.locate(self.flags.source.as_str()).await;
        let source = source.context("the gateway of this host can not open the source")?;
        if source.name == *self.destination {
            if is_of_cluster(self.destination.as_str()) {
                let client = self.caller.connect().await?;
                ensure_as_asked(&client.get(self.destination).await?, &self.asked())?;
            }
            return Ok(VolumeMove {
                source: self.flags.source.to_string(),
                destination: source.name.to_string(),
                state: MoveState::Done,
                size_bytes: source.size.0,
                done_bytes: source.size.0,
                ..VolumeMove::default()
            });
        }

        self.created_id = created_id;
        if !self.is_prepared {
            self.prepare(&source).await?;
            self.is_prepared = true;
        }

        let mut now = self.gateway.start_move(&source.name, self.destination, self.rate).await?;
        loop {
            self.rate = Some(now.bytes_per_second);
            self.has_copied |= now.done_bytes > 0 || now.state == MoveState::Copying;
            match &now.state {
                MoveState::Done => return Ok(now),
                MoveState::Interrupted => bail!(TryAgain(now.error)),
                MoveState::Failed | MoveState::Cancelled => {
                    bail!("{} has not moved: {}", now.source, now.error)
                }
                MoveState::Preparing => {}
                _ if self.flags.no_wait => return Ok(now),
                _ => self.progress.show(now.done_bytes, Some(now.size_bytes)),
            }

            tokio::time::sleep(LOOK_EVERY).await;
            let status = self.gateway.status().await.map_err(|it| TryAgain(it.to_string()))?;
            let is_it =
                |it: &VolumeMove| (&it.source, &it.destination) == (&now.source, &now.destination);
            let found = status.moves.into_iter().find(is_it);
            now = found.ok_or_else(|| TryAgain("the gateway was replaced".into()))?;
        }
    }

    /// Deletes the destination of a move that was refused. Until a gateway claims a destination, it
    /// passes for a valid volume.
    async fn delete_unused_destination(&self) {
        let (Some(id), name) = (self.created_id, self.destination) else { return };
        let deleted = async {
            let client = self.caller.connect().await?;
            let is_unused = |it: &Volume| {
                it.id == id
                    && it.segments_allocated == 0
                    && it.moving_from.is_empty()
                    && it.moved_from.is_empty()
            };
            let Some(found) = client.find(name).await?.filter(is_unused) else { return Ok(()) };
            if found.protected {
                client.protect(name, false).await?;
            }
            client.delete(name, false, None, true).await?;
            anyhow::Ok(())
        };
        if let Err(error) = deleted.await {
            self.caller
                .output
                .warn(&format!("the empty volume {name} is left, delete it: {error:#}"));
        }
    }

    /// Says what stays behind, and creates a destination in the cluster.
    async fn prepare(&mut self, source: &LocatedVolume) -> anyhow::Result<()> {
        let (destination, output) = (self.destination, self.caller.output);
        let name = &source.name;
        if self.flags.format.is_none() {
            crate::transfer::ensure_raw_move(name, destination)?;
        }

        let mut old = None;
        if is_of_cluster(name.as_str()) {
            old = Some(self.caller.connect().await?.get(name).await?);
        }

        if let Some(old) = &old {
            self.warn_of_what_stays(old).await?;
        } else if name.as_str().starts_with("rbd:") {
            output.warn(&format!("snapshots do not move, they stay with {name}"));
        }

        if is_of_cluster(destination.as_str()) {
            return self.create(source, old.unwrap_or_default()).await;
        }
        if old.is_some() {
            self.caller.connect().await?.check_move(Some(name), destination, None, 0).await?;
        }
        if old.is_some_and(|old| !old.key.is_empty()) {
            output.warn(&format!("{name} is encrypted, but {destination} will be plain"));
        }
        if source.block_size != 512 {
            output.warn(&format!(
                "a guest keeps its blocks of {} bytes only under the name {name}; {destination} has 512",
                source.block_size
            ));
        }
        if source.limits.is_limited() {
            output.warn(&format!(
                "{destination} has limits only by [[limit]] in the gateway's config"
            ));
        }
        Ok(())
    }

    /// Says what stays behind in the cluster. Refuses a source that is being moved already.
    async fn warn_of_what_stays(&self, old: &Volume) -> anyhow::Result<()> {
        let name = &old.name;
        ensure!(
            old.moving.is_none(),
            Refusal::InUse(format!(
                "{name} is being moved under its own name; wait for that, or run spline volume \
                 move --cancel {name}"
            ))
        );

        let client = self.caller.connect().await?;
        let mut schedules = 0;
        for backups in [false, true] {
            schedules += client.schedules(name.clone(), backups).await?.len();
        }
        if old.snapshots > 0 || schedules > 0 {
            self.caller.output.warn(&format!(
                "snapshots and schedules do not move, they stay with {name}; set the schedules \
                 again for {}: snapshots={} schedules={schedules}",
                self.destination, old.snapshots
            ));
        }
        Ok(())
    }

    /// What the flags ask of a destination in the cluster.
    fn asked(&self) -> VolumeSpec {
        let MoveFlags { pool, labels, encrypt, .. } = self.flags;
        let attributes =
            Attributes { pool: pool.clone(), labels: labels.labels.clone(), encrypt: *encrypt };
        VolumeSpec { attributes, ..VolumeSpec::default() }
    }

    /// `old` is what the cluster knows of the source.
    async fn create(&mut self, source: &LocatedVolume, old: Volume) -> anyhow::Result<()> {
        let Self { flags, destination, .. } = *self;
        let client = self.caller.connect().await?;
        let mut spec =
            VolumeSpec { block_size: BlockSize::from_bytes(source.block_size), ..self.asked() };
        spec.attributes.encrypt |= !old.key.is_empty();
        if let Some(found) = if_found(client.get(destination).await)? {
            ensure_as_asked(&found, &spec)?;
            // A move that fills it now only gets a new rate.
            let is_open = found.session.is_some();
            return if is_open { Ok(()) } else { self.check(source, None).await };
        }

        let inherited = (old.labels.iter())
            .filter_map(|(key, value)| LabelChange::setting(&format!("{key}={value}")).ok());
        spec.attributes.labels = inherited.chain(flags.labels.labels.clone()).collect();
        spec.attributes.pool = flags.pool.clone().or(old.pool.parse().ok());
        let LocatedVolume { size, on_unavailable, limits, .. } = *source;
        (spec.size, spec.on_unavailable, spec.limits) =
            (Some(size), Some(on_unavailable), Some(limits));
        self.check(source, spec.attributes.pool.as_ref()).await?;
        let created = client.create_for_move(destination, &spec, Some(&source.name)).await?;
        self.created_id = Some(created.id);
        if old.protected {
            client.protect(destination, true).await?;
        }
        Ok(())
    }

    /// Refuses a source that may not move, and a copy that does not fit into the cluster.
    async fn check(&self, source: &LocatedVolume, pool: Option<&PoolName>) -> anyhow::Result<()> {
        let bytes = self.gateway.allocated_bytes(&source.name).await?;
        let client = self.caller.connect().await?;
        let name = Some(&source.name).filter(|name| is_of_cluster(name.as_str()));
        Ok(client.check_move(name, self.destination, pool, bytes).await?)
    }
}

/// Refuses a destination that exists, and is not as asked for.
fn ensure_as_asked(found: &Volume, spec: &VolumeSpec) -> anyhow::Result<()> {
    let Some(what) = found.difference(spec) else { return Ok(()) };
    let remedy =
        if what == "labels" { "set them with spline volume label" } else { "choose another name" };
    bail!(Refusal::Differs(format!(
        "the destination exists, but differs in {what}; {remedy}: destination={} pool={}",
        found.name, found.pool
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_move_that_was_there_is_called_forgotten() {
        assert!(forgotten("a", "b").starts_with("a no longer leads to b"));
        assert!(forgotten("a", "").starts_with("a had not moved; nothing was changed"));
    }
}
