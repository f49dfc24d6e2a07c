//! Interrupted commands that overwrite a volume. It must then have its former content, or all of
//! the new one, or be marked and not served. Each advice about a mark must lead to the right bytes.

use super::interruptions::Target;
use super::{Operator, commands_in};
use crate::guest::{self, Address};
use crate::images::{self, Point};
use crate::model::{Content, Disk};
use anyhow::{Context, bail, ensure};
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};
use spline_fault::operator::list;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::wait_calmly;

/// How each refusal of a marked volume begins.
const MARKED: &str = "the volume is incomplete";
const LOAD_AGAIN: &str = "load the diff again";
/// What would spread the content of the marked volume `_`.
const COPIES: [&str; 4] =
    ["snapshot create _@half", "clone _ _-half", "backup create _", "volume move _ _-half"];
/// A wait for the task, and then a rollback or a repetition, and some to spare.
const ADVICE_MAX: usize = 4;
const FOREIGN_BACKUP_CHANCE: f64 = 0.3;
/// The chance that the metadata is lost while a volume is marked.
const METADATA_LOSS_CHANCE: f64 = 0.2;
/// One of so many overwrites leaves a mark.
const OVERWRITES_PER_MARK: u64 = 40;

/// A command that replaces the content of a closed volume.
struct Overwrite {
    line: String,
    /// The diff that it reads.
    input: Vec<u8>,
    before: Content,
    after: Content,
}

impl Operator {
    pub(super) fn interrupt_overwrite(&mut self) -> anyhow::Result<()> {
        let Some(name) = self.closed_disk()? else { return Ok(()) };
        let disk = self.model.volumes[&name].disk.clone();
        self.attempt(&format!("volume set {name} protected=false"))?;
        self.cancel_moves()?;

        let snapshot = format!("s{}", self.count);
        let prepared = match self.pick(&["restore", "restore", "load", "load", "rollback"]) {
            "restore" => self.prepare_restore(&name, &disk)?,
            "load" => self.prepare_load(&name, &disk, &snapshot)?,
            _ => self.prepare_rollback(&name, &disk, &snapshot)?,
        };
        if let Some(overwrite) = prepared {
            *disk.lock() = self.overwrite(&name, &overwrite)?;
        }
        if self.model.snapshots.contains_key(&snapshot) {
            self.must(0, &format!("snapshot rm {name}@{snapshot} --yes"))?;
        }
        self.export(&name, 0, "nbd")
    }

    pub(super) fn ensure_marks_were_met(&self) -> anyhow::Result<()> {
        let count = |what: &str| self.successes.get(what).copied().unwrap_or(0);
        ensure!(
            count("overwrites") < OVERWRITES_PER_MARK || count("marks") > 0,
            "no overwrite was stopped on its way, so the run proves little: {}",
            self.summary()
        );
        Ok(())
    }

    fn prepare_restore(&mut self, name: &str, disk: &Disk) -> anyhow::Result<Option<Overwrite>> {
        let known = self.model.backups.clone();
        let backups = if !known.is_empty() && self.random.random_bool(FOREIGN_BACKUP_CHANCE) {
            known
        } else {
            self.attempt(&format!("backup create {name}"))?;
            let mut new = self.model.backups.clone();
            new.retain(|id, _| !known.contains_key(id));
            new
        };
        let Some((id, after)) = backups.into_iter().choose(&mut self.random) else {
            return Ok(None);
        };

        let line = format!("backup restore {id} {name} --in-place --yes");
        Ok(Some(Overwrite { line, input: Vec::new(), before: self.rewrite(name, disk)?, after }))
    }

    fn prepare_load(
        &mut self,
        name: &str,
        disk: &Disk,
        snapshot: &str,
    ) -> anyhow::Result<Option<Overwrite>> {
        if self.run(0, &format!("snapshot create {name}@{snapshot}"))?.is_err() {
            return Ok(None);
        }
        let size = self.site.look(&format!("volume info {name}"))?["size_bytes"].as_u64();
        let before = *disk.lock();
        let after = guest::changed(&before);

        let input = images::diff(
            &Point { snapshot, content: &before },
            &Point { snapshot: &format!("loaded-{}", self.count), content: &after },
            size.context("no size")?,
        );
        Ok(Some(Overwrite { line: format!("volume load - {name}"), input, before, after }))
    }

    fn prepare_rollback(
        &mut self,
        name: &str,
        disk: &Disk,
        snapshot: &str,
    ) -> anyhow::Result<Option<Overwrite>> {
        if self.run(0, &format!("snapshot create {name}@{snapshot}"))?.is_err() {
            return Ok(None);
        }
        let (line, after) = (format!("snapshot rollback {name}@{snapshot} --yes"), *disk.lock());
        Ok(Some(Overwrite { line, input: Vec::new(), before: self.rewrite(name, disk)?, after }))
    }

    /// Changes many blocks, so that a mixture differs from both contents. Returns the new one.
    fn rewrite(&mut self, name: &str, disk: &Disk) -> anyhow::Result<Content> {
        let free_space = self.space.free_space();
        self.with_export(name, |address| guest::rewrite(address, &mut disk.lock(), &free_space))?;
        Ok(*disk.lock())
    }

    /// Interrupts the command, and follows advice until the volume is served. Returns its content.
    fn overwrite(&mut self, name: &str, overwrite: &Overwrite) -> anyhow::Result<Content> {
        let Overwrite { line, input, before, after } = overwrite;
        *self.successes.entry("overwrites".into()).or_default() += 1;
        let mut allowed = match self.interrupt(&Target { host: 0, line, volume: name, input })? {
            Ok(()) => vec![*after],
            Err(why) if why.contains(&format!("{name} is unchanged")) => vec![*before],
            Err(_) => vec![*before, *after],
        };

        for _ in 0..ADVICE_MAX {
            let mut refusal = match self.read_unless_marked(name, &allowed)? {
                Ok(content) => {
                    self.remove_snapshots(name, "before-restore", Some(*before))?;
                    // A restore that is repeated under a doubt saves the mixture too.
                    self.remove_snapshots(name, "possibly-incomplete", None)?;
                    self.remove_snapshots(name, "loaded-", Some(*after))?;
                    return Ok(content);
                }
                Err(refusal) => refusal,
            };
            ensure!(allowed.len() > 1, "{name} is marked, although a command has said otherwise");

            if let Some(wait) = commands_in(&refusal).find(|it| it.starts_with("task wait")) {
                if self.run_unmodelled(wait)?.is_ok() {
                    allowed = vec![*after];
                }
                continue;
            }

            *self.successes.entry("marks".into()).or_default() += 1;
            if self.random.random_bool(METADATA_LOSS_CHANCE) {
                self.lose_metadata()?;
                refusal = self.read_unless_marked(name, &[])?.err().context("it is served")?;
            }
            let copy = self.pick(&COPIES).replace('_', name);
            ensure!(self.run(0, &copy)?.is_err(), "a marked volume was copied");
            allowed = vec![self.end_mark(&refusal, overwrite)?];
        }
        bail!("no advice has ended the mark of {name}")
    }

    /// Which of these contents a volume has, or the refusal because of its mark.
    fn read_unless_marked(
        &mut self,
        name: &str,
        allowed: &[Content],
    ) -> anyhow::Result<Result<Content, String>> {
        let socket = self.site.socket(0, "nbd", "verified");
        let line = format!("nbd export {name} --socket {}", socket.display());
        // The lease of a command that was killed may have to run out.
        let exported =
            wait_calmly(&line, RECOVERY_LIMIT, || match self.run_unmodelled(&line)? {
                Err(why) if !why.contains(MARKED) => bail!("{why}"),
                said => Ok(Some(said)),
            })?;
        if let Err(refusal) = exported {
            return Ok(Err(refusal));
        }

        let volume = self.site.look(&format!("volume info {name}"))?;
        ensure!(volume["overwrite"].is_null(), "a marked volume is served: {volume}");
        let content = guest::identify(&Address::Nbd(socket), allowed).context(name.to_owned())?;
        self.must(0, &format!("nbd rm {name}"))?;
        Ok(Ok(content))
    }

    /// Runs one of the commands that a refusal offers. Returns the content that it promises.
    fn end_mark(&mut self, refusal: &str, overwrite: &Overwrite) -> anyhow::Result<Content> {
        // Accepting the content is for an overwrite that had ended.
        let offered = commands_in(refusal).filter(|it| !it.starts_with("volume accept-loss"));
        let mut lines = Vec::from_iter(offered.map(str::to_owned));
        if refusal.contains(LOAD_AGAIN) {
            let file = self.site.cluster.dir().join("diff");
            std::fs::write(&file, &overwrite.input)?;
            lines.push(overwrite.line.replace(" - ", &format!(" {} ", file.display())));
        }

        let mut line = lines.choose(&mut self.random).context("there is no advice")?.clone();
        let is_rollback = line.starts_with("snapshot rollback");
        if is_rollback {
            line += " --yes";
        }
        wait_calmly(&line.clone(), RECOVERY_LIMIT, || {
            let said = self.run_unmodelled(&line)?;
            // A load that was killed has not closed the volume.
            if said.as_ref().is_err_and(|why| why.contains("--force")) && !line.contains("--force")
            {
                line += " --force";
            }
            said.map(Some).map_err(anyhow::Error::msg)
        })?;
        Ok(if is_rollback { overwrite.before } else { overwrite.after })
    }

    /// Deletes the snapshots that commands have made of a volume, after a look at their content.
    pub(super) fn remove_snapshots(
        &mut self,
        volume: &str,
        prefix: &str,
        content: Option<Content>,
    ) -> anyhow::Result<()> {
        let all = self.site.look("snapshot ls")?;
        let its = list(&all).iter().filter(|it| it["volume"] == volume);
        for snapshot in its.filter_map(|it| it["name"].as_str()).filter(|it| it.starts_with(prefix))
        {
            let name = format!("{volume}@{snapshot}");
            content.into_iter().try_for_each(|content| self.verify(&name, content))?;
            self.must(0, &format!("snapshot rm {name} --yes"))?;
        }
        Ok(())
    }
}
