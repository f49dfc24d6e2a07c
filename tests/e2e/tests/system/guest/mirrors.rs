//! A guest with ext4 and SQLite on two mirrored volumes, whose site is killed again and again. Each
//! time the other site is promoted, and its guest finds sound file systems and one point of the
//! commits. The killed site comes back as the standby.

use super::scripts::script;
use anyhow::{Context, Result, ensure};
use spline_harness::guest::Machine;
use spline_harness::line::Line;
use spline_harness::sites::SiteWorker;
use spline_harness::vhost::DeviceOptions;
use spline_harness::{Cluster, Guest, VhostExport, rounds, wait_calmly};
use std::time::Duration;

const VOLUMES: [&str; 2] = ["db", "log"];
const LIMIT: Duration = Duration::from_secs(60);

struct Site {
    worker: SiteWorker,
    cluster: Cluster,
}

/// A guest that has checked its disks, and commits transactions.
struct Running {
    guest: Guest,
    exports: Vec<VhostExport>,
    found: u64,
}

impl Site {
    fn start() -> Result<Self> {
        let (cluster, worker) = Cluster::start_site("")?;
        Ok(Self { worker, cluster })
    }

    fn insist(&self, line: &str) -> Result<()> {
        wait_calmly(line, LIMIT, || self.cluster.run(line).map(Some)).map(drop)
    }

    fn boot(&self, formats: &str) -> Result<Running> {
        let export = |volume| self.cluster.export_to_guest(volume, DeviceOptions::default());
        let exports = VOLUMES.into_iter().map(export).collect::<Result<Vec<_>>>()?;

        let text = script(&[("formats", formats.into())], include_str!("scripts/mirrors.sh"));
        let machine = Machine::new(exports.iter().map(|export| (&*export.socket, 1)));
        let mut guest = Guest::start(self.cluster.dir(), "mirrors", &machine, &text)?;
        Ok(Running { found: number(&mut guest, "found ")?, guest, exports })
    }

    fn kill(&mut self) -> Result<()> {
        let Cluster { mds, chunkservers, gateway, .. } = &mut self.cluster;
        let all = [&mut self.worker.process, mds, gateway].into_iter().chain(chunkservers);
        all.into_iter().try_for_each(|process| process.kill9())
    }
}

fn number(guest: &mut Guest, start: &str) -> Result<u64> {
    let line = guest.wait_for(start)?;
    line.trim_start_matches(start).trim().parse().with_context(|| line.clone())
}

mod soak {
    use super::*;

    #[test]
    fn the_promoted_copy_is_a_prefix_of_the_commits() -> Result<()> {
        let (mut primary, mut standby, line) =
            (Site::start()?, Site::start()?, Line::new(Duration::from_millis(50)));
        primary.cluster.add_site("other", (&standby.cluster, &standby.worker), &line)?;
        standby.cluster.add_site("other", (&primary.cluster, &primary.worker), &line)?;
        VOLUMES.iter().try_for_each(|volume| primary.cluster.create_volume(volume, "128M"))?;
        primary.insist("mirror add shop db log --to other --every 2s")?;

        let mut running = primary.boot("yes")?;
        for kill in 1..=20 * rounds(1) {
            running.guest.tell("count")?;
            let committed = number(&mut running.guest, "committed ")?;
            standby.cluster.wait_for_point("shop")?;
            std::thread::sleep(Duration::from_millis(rand::random_range(0..3000)));
            primary.kill()?;
            drop(running);

            standby.cluster.spline(&["mirror", "promote", "shop", "--force"])?;
            running = standby.boot("no")?;
            println!("kill {kill}: committed={committed} found={}", running.found);
            ensure!(running.found >= committed, "the point is older than its age said");

            primary.cluster.restart_all()?;
            primary.worker.process.start()?;
            primary.insist("mirror demote shop --discard --force")?;
            std::mem::swap(&mut primary, &mut standby);
        }

        running.guest.tell("stop")?;
        let last = number(&mut running.guest, "ended ")?;
        running.guest.finish()?;
        for mut export in running.exports {
            export.nebd.terminate(LIMIT)?;
        }
        standby.insist("mirror promote shop")?;
        ensure!(standby.boot("no")?.found == last && last > 0, "the failback has lost commits");
        Ok(())
    }
}
