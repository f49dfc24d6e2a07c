//! The tenant's own commands, and the rule that none of them sheds what an admin has imposed.

use super::Operator;
use crate::model::{IMPOSED_IOPS, Imposed};
use anyhow::{Context, ensure};
use rand::RngExt;

const NAMES: [&str; 2] = ["t/a", "t/b"];

/// What gives the volume `_` a successor, perhaps under the name `%`, or changes its settings.
const COMMANDS: [&str; 8] = [
    "volume move _ %",
    "volume move _ %",
    "volume move _ --encrypt",
    "volume rename _ %",
    "clone _ %",
    "volume rm _ --yes --snapshots keep",
    "volume set _ iops=4000 protected=false",
    "volume set _ iops=4500 protected=false",
];

impl Operator {
    /// An admin imposes settings on a volume. Then the tenant's token runs a command on it.
    pub(super) fn act_as_tenant(&mut self) -> anyhow::Result<()> {
        let first = self.random.random_range(0..NAMES.len());
        let (name, other) = (NAMES[first], NAMES[1 - first]);
        self.make_room()?;
        if !self.model.volumes.contains_key(name) {
            self.attempt(&format!("volume create {name} 6M"))?;
        }
        if self.random.random_bool(0.7) {
            self.attempt(&format!("volume rm {other} --yes --snapshots keep"))?;
        }
        let is_protected = self.random.random_bool(0.6);
        self.attempt(&format!("volume set {name} iops={IMPOSED_IOPS}"))?;
        self.attempt(&format!("volume set {name} protected={is_protected}"))?;

        // A tenant with a token can not be removed, so it lasts for one step.
        let token = format!("ops{}", self.count);
        let added = self.site.look(&format!("token add {token} --role operator --tenant t"))?;
        self.token = Some(added["token"].as_str().context("no token")?.to_owned());
        let line = self.pick(&COMMANDS).replace('_', name).replace('%', other);
        // Otherwise a token that does not work would pass for one that can lift nothing.
        self.must(0, "volume ls")?;
        self.run_and_undelete(name, &line)?;
        self.token = None;
        self.site.look(&format!("token rm {token}")).map(drop)
    }

    fn run_and_undelete(&mut self, name: &str, line: &str) -> anyhow::Result<()> {
        let (host, trash) = (self.host_of(name), self.model.trash.clone());
        let _ = self.run(host, line)?;
        if let Some(id) = self.model.trash.keys().copied().find(|id| !trash.contains_key(id)) {
            let _ = self.run(host, &format!("trash restore --id {id} --as {name}"))?;
        }
        Ok(())
    }

    /// Called after each command of the tenant. It must be unable to lift what is imposed.
    pub(super) fn ensure_imposed(&self, token: &str) -> anyhow::Result<()> {
        for (name, volume) in self.model.volumes.iter().filter(|(_, it)| !it.has_moved) {
            let Imposed { is_limited, is_protected } = volume.imposed;
            let lifts = [(is_limited, "iops=none"), (is_protected, "protected=false")];
            for (_, lift) in lifts.into_iter().filter(|(is_imposed, _)| *is_imposed) {
                let said = self.site.spline_as(Some(token), 0, &["volume", "set", name, lift])?;
                ensure!(said.is_err(), "the tenant has set {lift} on {name}");
            }

            if is_limited || is_protected {
                let info = self.site.look(&format!("volume info {name}"))?;
                let has_limit =
                    info["limits"]["iops"].as_u64().is_some_and(|it| it <= IMPOSED_IOPS);
                ensure!(has_limit || !is_limited, "{name} has shed its limit: {info}");
                ensure!(info["protected"] == true || !is_protected, "{name} is unprotected");
            }
        }
        Ok(())
    }
}
