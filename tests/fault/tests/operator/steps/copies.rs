//! Interrupted commands that copy in bulk. The source stays, and a copy is whole or absent.

use super::interruptions::Target;
use super::{Operator, Step};
use crate::model::Content;
use crate::{guest, images};
use anyhow::{Context, ensure};
use rand::seq::{IndexedRandom, IteratorRandom};
use spline_fault::operator::list;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::wait_calmly;
use std::fs;

const COPIES: [Step; 6] = [
    Operator::interrupt_image_load,
    Operator::interrupt_restore,
    Operator::interrupt_save,
    Operator::interrupt_backup,
    Operator::interrupt_move,
    Operator::interrupt_copy_in_place,
];

impl Operator {
    pub(super) fn interrupt_copy(&mut self) -> anyhow::Result<()> {
        self.make_room()?;
        COPIES.choose(&mut self.random).context("no copies")?(self)
    }

    /// Ends the guests of a volume that is no file system, and returns its name.
    pub(super) fn closed_disk(&mut self) -> anyhow::Result<Option<String>> {
        self.make_room()?;
        let valid = self.model.volumes.iter().filter(|(_, it)| !it.has_moved);
        let disks = valid.filter(|(name, _)| !self.model.is_file_system(name));
        let Some((name, volume)) = disks.choose(&mut self.random) else {
            return self.create().map(|()| None);
        };
        let (name, disk) = (name.clone(), volume.disk.clone());
        self.end_guests_of(&disk).map(|()| Some(name))
    }

    fn free_name(&mut self) -> Option<&'static str> {
        Some(self.new_name()).filter(|it| !self.model.volumes.contains_key(*it))
    }

    fn exists(&self, name: &str) -> anyhow::Result<bool> {
        Ok(list(&self.site.look("volume ls")?).iter().any(|it| it["name"] == name))
    }

    fn interrupt_image_load(&mut self) -> anyhow::Result<()> {
        let Some(name) = self.free_name() else { return Ok(()) };
        let (file, content) =
            (self.site.cluster.dir().join("image"), guest::changed(&Content::default()));
        fs::write(&file, images::raw(&content))?;
        let flags = self.pick(&["", " --encrypt"]);
        let line = format!("volume load {} {name} --format raw{flags}", file.display());
        self.interrupt_creation(name, &line, content)
    }

    fn interrupt_restore(&mut self) -> anyhow::Result<()> {
        let Some(name) = self.free_name() else { return Ok(()) };
        let disks = self.model.backups.iter().filter(|(_, it)| !it.is_file_system);
        let Some((id, &content)) = disks.choose(&mut self.random) else { return Ok(()) };
        self.interrupt_creation(name, &format!("backup restore {id} {name} --wait"), content)
    }

    /// A volume is whole as soon as it has its name, and its command can be repeated.
    fn interrupt_creation(
        &mut self,
        name: &str,
        line: &str,
        content: Content,
    ) -> anyhow::Result<()> {
        let first = self.interrupt(&Target { host: 0, line, volume: name, input: &[] })?;
        if first.is_ok() || self.exists(name)? {
            self.verify(name, content)?;
        }
        if self.run_unmodelled(line)?.is_ok() || self.exists(name)? {
            self.model.add_copy(name, content)?;
            self.export(name, 0, "nbd")?;
        }
        Ok(())
    }

    fn interrupt_save(&mut self) -> anyhow::Result<()> {
        let Some(name) = self.closed_disk()? else { return Ok(()) };
        let dir = tempfile::tempdir_in(self.site.cluster.dir())?;
        let file = dir.path().join("saved.img");
        let line = format!("volume save {name} {}", file.display());

        let said = self.interrupt(&Target { host: 0, line: &line, volume: &name, input: &[] })?;
        if said.is_ok() || file.exists() {
            let image = images::raw(&self.model.volumes[&name].disk.lock());
            ensure!(fs::read(&file)?.starts_with(&image), "the image of {name} is wrong");
        }
        self.remove_snapshots(&name, "tmp-", None)?;
        self.export(&name, 0, "nbd")
    }

    /// Each backup that is listed afterwards joins the model, and is read back.
    fn interrupt_backup(&mut self) -> anyhow::Result<()> {
        let Some(name) = self.closed_disk()? else { return Ok(()) };
        let (line, known) = (format!("backup create {name}"), self.backup_ids()?);
        let said = self.interrupt(&Target { host: 0, line: &line, volume: &name, input: &[] })?;
        wait_calmly("the backup to end", RECOVERY_LIMIT, || {
            Ok(self.tasks_of(&name)?.is_empty().then_some(()))
        })?;

        let content = *self.model.volumes[&name].disk.lock();
        let new = Vec::from_iter(self.backup_ids()?.into_iter().filter(|it| !known.contains(it)));
        ensure!(said.is_err() || !new.is_empty(), "the backup of {name} is not listed");
        for id in new {
            let copy = format!("{name}-restored");
            self.model.backups.insert(id.clone(), content);
            // The tenant may be at its limit.
            if self.run(0, &format!("backup restore {id} {copy} --lazy"))?.is_ok() {
                self.verify(&copy, content)?;
                self.must(0, &format!("volume rm {copy} --yes --purge"))?;
            }
        }
        self.export(&name, 0, "nbd")
    }

    fn backup_ids(&self) -> anyhow::Result<Vec<String>> {
        let all = self.site.look("backup ls")?;
        Ok(list(&all).iter().filter_map(|it| Some(it["id"].as_str()?.to_owned())).collect())
    }

    /// The guest goes on writing. If the move has begun, repeating its command ends it.
    fn interrupt_move(&mut self) -> anyhow::Result<()> {
        let name = self.name();
        let Some(to) = self.free_name().filter(|it| *it != name) else { return Ok(()) };
        let (host, line) = (self.host_of(&name), format!("volume move {name} {to}"));
        let _ = self.interrupt(&Target { host, line: &line, volume: &name, input: &[] })?;

        let Err(why) = self.run(host, &line)? else { return Ok(()) };
        if !self.remove_empty_destination(to, &why)? && self.exists(to)? {
            self.must(host, &line)?;
        }
        Ok(())
    }

    /// These go on by themselves, under the guest and during the next steps.
    fn interrupt_copy_in_place(&mut self) -> anyhow::Result<()> {
        let (name, host) = (self.name(), self.host());
        let lines = ["flatten _", "volume move _ --pool cold", "volume move _ --encrypt"];
        let line = self.pick(&lines).replace('_', &name);
        self.interrupt(&Target { host, line: &line, volume: &name, input: &[] }).map(drop)
    }

    /// The metadata server deletes the volume of a load that was killed.
    pub(super) fn ensure_no_load_is_left(&self) -> anyhow::Result<()> {
        wait_calmly("unfinished loads to be deleted", RECOVERY_LIMIT, || {
            Ok((!self.site.look("volume ls")?.to_string().contains("loading-")).then_some(()))
        })
    }
}
