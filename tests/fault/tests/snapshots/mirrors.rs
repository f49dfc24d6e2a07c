//! Two clusters with real certificates, and the command line at each.

mod soak;

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use serde_json::Value;
use spline_fault::operator::{ensure_refused, list};
use spline_harness::line::Line;
use spline_harness::nbd::{Connection, Kind};
use spline_harness::sites::SiteWorker;
use spline_harness::{Cluster, Export, tool};
use std::fs;
use std::sync::Arc;
use std::time::Duration;

const MIRROR: &str = "shop";
const VOLUMES: [&str; 2] = ["prod/db", "prod/log"];
const BLOCK: usize = 4096;
const VOLUME_BYTES: usize = 20 << 20;
const LIMIT: Duration = Duration::from_secs(30);

struct Site {
    worker: SiteWorker,
    cluster: Cluster,
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

impl Site {
    fn start(chunkserver_config: &'static str) -> Result<Self> {
        let (cluster, worker) = Cluster::start_site(chunkserver_config)?;
        Ok(Self { worker, cluster })
    }

    fn run(&self, line: &str) -> Result<Value> {
        self.cluster.spline(&words(line)).with_context(|| line.to_owned())
    }

    fn refuses(&self, line: &str, why: &str) -> Result<()> {
        ensure_refused(&self.cluster, &words(line), why)
    }

    fn says(&self, problem: &str) -> Result<()> {
        let has_it =
            |mirror: &Value| mirror["problem"].as_str().is_some_and(|it| it.contains(problem));
        self.cluster.wait_for_mirror(MIRROR, has_it).map(drop)
    }

    fn content(&self, name: &str) -> Result<Vec<u8>> {
        let file = self.cluster.dir().join("content");
        let save = ["volume", "save", name, &file.to_string_lossy()];
        tool::run(&mut self.cluster.command(&save)?)?;
        let content = fs::read(&file)?;
        fs::remove_file(file)?;
        Ok(content)
    }

    fn snapshots(&self, volume: &str, start: &str) -> Result<Vec<String>> {
        let all = self.run(&format!("snapshot ls {volume}"))?;
        let names = list(&all).iter().filter_map(|it| it["name"].as_str());
        Ok(names.filter(|it| it.starts_with(start)).map(|it| format!("{volume}@{it}")).collect())
    }

    fn take_key(&self, other: &Self) -> Result<()> {
        fs::create_dir_all(self.cluster.key_dir())?;
        fs::copy(
            other.cluster.key_dir().join("main.key"),
            self.cluster.key_dir().join("main.key"),
        )?;
        self.run("key add main").map(drop)
    }

    /// Checks that the next point of a standby has this content.
    fn gets(&self, volume: &str, content: &[u8]) -> Result<()> {
        self.cluster.wait_for_point(MIRROR)?;
        let clones = self.run(&format!("mirror test {MIRROR} drill/"))?;
        ensure!(self.content(&format!("drill/{volume}"))? == content, "{volume} differs");
        for clone in list(&clones["volumes"]).iter().filter_map(Value::as_str) {
            self.run(&format!("volume rm {clone} --yes --purge"))?;
        }
        Ok(())
    }
}

fn pair(a: &Site, b: &Site) -> Result<Arc<Line>> {
    let line = Line::new(Duration::from_millis(2));
    a.cluster.add_site("b", (&b.cluster, &b.worker), &line)?;
    b.cluster.add_site("a", (&a.cluster, &a.worker), &line)?;
    Ok(line)
}

/// Writes a volume over NBD, and the same into its model.
struct Guest<'a> {
    connection: Connection,
    export: Export,
    content: &'a mut Vec<u8>,
}

impl<'a> Guest<'a> {
    fn start(site: &Site, volume: &str, content: &'a mut Vec<u8>) -> Result<Self> {
        let export = site.cluster.export(volume, false)?;
        let connection = Connection::open(&export.socket, "", LIMIT)?;
        content.resize(connection.size() as usize, 0);
        Ok(Self { connection, export, content })
    }

    fn write(&mut self, offset: usize, bytes: usize) -> Result<()> {
        let data = &mut self.content[offset..offset + bytes];
        rand::rng().fill(data);
        self.connection.write(offset as u64, data)
    }

    /// Random blocks, a sector, and a discard.
    fn work(&mut self) -> Result<()> {
        let blocks = self.content.len() / BLOCK;
        let any = || rand::random_range(0..blocks - 2) * BLOCK;
        (0..20).try_for_each(|_| self.write(any(), BLOCK))?;
        self.write(any() + 512, 512)?;

        let offset = self.content.iter().position(|byte| *byte != 0).unwrap_or(0) / BLOCK * BLOCK;
        self.content[offset..offset + BLOCK].fill(0);
        self.connection.succeed(Kind::Trim, offset as u64, BLOCK as u32, &[]).map(drop)
    }

    fn stop(mut self, site: &Site, volume: &str) -> Result<()> {
        self.connection.close()?;
        self.export.nebd.terminate(LIMIT)?;
        site.cluster.wait_until_closed(volume)
    }
}

fn work(site: &Site, volume: &str, content: &mut Vec<u8>) -> Result<()> {
    let mut guest = Guest::start(site, volume, content)?;
    guest.work()?;
    guest.stop(site, volume)
}

/// Two sites with a mirror of `prod/db`, which has some data.
fn mirrored(config: [&'static str; 2]) -> Result<(Site, Site, Arc<Line>, Vec<u8>)> {
    mirrored_every("2s", config)
}

fn mirrored_every(
    interval: &str,
    config: [&'static str; 2],
) -> Result<(Site, Site, Arc<Line>, Vec<u8>)> {
    let (a, b, mut content) = (Site::start(config[0])?, Site::start(config[1])?, Vec::new());
    let line = pair(&a, &b)?;
    a.run(&format!("volume create prod/db {VOLUME_BYTES}"))?;
    work(&a, VOLUMES[0], &mut content)?;
    a.run(&format!("mirror add shop prod/db --to b --every {interval}"))?;
    b.gets(VOLUMES[0], &content)?;
    Ok((a, b, line, content))
}

#[test]
fn a_group_fails_over_and_back_and_nothing_is_lost() -> Result<()> {
    let (a, b, [db, log]) = (Site::start("")?, Site::start("")?, VOLUMES);
    let line = pair(&a, &b)?;
    a.run("key add main")?;
    a.run("volume create prod/db 20M")?;
    a.run("volume create prod/log 20M --encrypt")?;
    let [mut of_db, mut of_log] = [Vec::new(), Vec::new()];
    work(&a, db, &mut of_db)?;
    work(&a, log, &mut of_log)?;

    let add = "mirror add shop prod/db prod/log --to b --every 2s";
    a.refuses(add, "lacks its wrapping key")?;
    ensure!(list(&a.run("mirror ls")?).is_empty(), "the refused mirror stays");
    b.take_key(&a)?;
    a.run(add)?;
    b.gets(log, &of_log)?;
    ensure!(Export::refused(b.cluster.dir(), &b.cluster.gateway_socket(), db)?.contains("standby"));
    for site in [&a, &b] {
        site.refuses("volume rm prod/db --yes", "is mirrored")?;
    }

    // Planned, after a growth.
    a.run("volume resize prod/db 40M")?;
    work(&a, db, &mut of_db)?;
    b.run("mirror promote shop")?;
    ensure!(b.content(db)? == of_db && b.content(log)? == of_log);
    a.cluster.wait_for_mirror(MIRROR, |it| it["role"] == "standby")?;

    // By force, while the primary goes on.
    line.set_cut(true);
    let mut at_b = of_db.clone();
    work(&b, db, &mut at_b)?;
    a.run("mirror promote shop --force")?;
    ensure!(a.content(db)? == of_db);
    work(&a, db, &mut of_db)?;

    line.set_cut(false);
    [&a, &b].into_iter().try_for_each(|site| site.says("both sides are primary"))?;
    ensure!(
        Export::refused(b.cluster.dir(), &b.cluster.gateway_socket(), db)?.contains("split brain")
    );
    b.refuses("mirror promote shop --force", "takes no new guests")?;
    b.run("mirror demote shop --discard")?;
    ensure!(b.content(&b.snapshots(db, "split-")?.concat())? == at_b);
    b.gets(db, &of_db)?;

    a.run("mirror verify shop")?;
    b.run("mirror rm shop")?;
    ensure!(b.content(db)? == of_db && b.content(log)? == of_log);
    a.says("has no such mirror")
}
