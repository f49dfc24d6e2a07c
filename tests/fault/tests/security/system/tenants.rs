//! A tenant works from a host of its own, with the command line and a token.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use spline_fault::operator::{insist, list};
use spline_fault::retry;
use spline_harness::network::Namespace;
use spline_harness::{Cluster, Host, Mount, ensure_error, tool};
use std::fs;

const BLOCK: [u8; 4096] = [7; 4096];

/// The tenant's host.
struct Node<'a> {
    host: Host,
    network: &'a Namespace,
    cluster: &'a Cluster,
    token: String,
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

impl Node<'_> {
    fn run(&self, token: &str, line: &str) -> Result<Value> {
        let mut command = self.cluster.command(&words(line))?;
        command.current_dir(self.cluster.dir()).env("SPLINE_TOKEN", token);
        command.env("SPLINE_TRUST_DIR", self.host.dir.join("trust"));
        command.env("SPLINE_KEY_DIR", self.host.dir.join("keys"));
        command.env("SPLINE_GATEWAY_ADMIN", self.host.admin.to_string());
        Ok(serde_json::from_str(&self.network.within(|| tool::run(&mut command))?)?)
    }

    fn spline(&self, line: &str) -> Result<Value> {
        self.run(&self.token, line)
    }

    fn has_the_image(&self, volume: &str) -> Result<()> {
        let copy = self.cluster.dir().join("copy");
        self.spline(&format!("volume save {volume} copy"))?;
        ensure!(fs::read(&copy)? == fs::read(self.cluster.dir().join("image"))?, "{volume}");
        Ok(fs::remove_file(copy)?)
    }
}

#[test]
fn a_tenant_uses_every_feature_from_its_own_host() -> Result<()> {
    let first = Namespace::with_switch()?;
    let second = first.attach(2)?;
    first.within(|| {
        let cluster = Cluster::for_moves()?;
        let admin = |line: &str| insist(&cluster, &words(line)).with_context(|| line.to_owned());
        let (_worker, _files) = (cluster.start_worker("")?, cluster.start_file_server()?);
        cluster.add_store("store")?;
        let image = cluster.dir().join("image");
        fs::write(&image, BLOCK.repeat(256))?;

        admin("key add acme")?;
        admin("tenant add acme --size 10G --volumes 9 --key acme")?;
        admin("volume create other 1M")?;
        let mut load =
            cluster.command(&["volume", "load", &image.to_string_lossy(), "public/base"])?;
        tool::run(load.env("SPLINE_TRUST_DIR", cluster.dir().join("trust")))?;
        admin("snapshot create public/base@1")?;

        let node = join(&cluster, &second)?;
        sees_only_its_own(&node)?;
        copies_data(&node)?;
        moves_an_open_volume(&node)?;
        mounts(&node)?;

        admin("volume set acme/web iops=500 protected=true")?;
        ensure_error(node.spline("volume set acme/web iops=501"), "an admin has limited")?;
        ensure_error(node.spline("volume set acme/web protected=false"), "an admin has protected")?;
        node.spline("volume set acme/web iops=400")?;
        ensure_error(node.spline("volume set acme/web iops=300 protected=false"), "an admin has")?;
        ensure!(node.spline("volume info acme/web")?["limits"]["iops"] == 400, "it is half done");
        let file = cluster.dir().join("out.img");
        let out = format!("volume move acme/web file:{}", file.display());
        ensure_error(node.spline(&out), "only into that tenant")?;

        let signer = cluster.add_token("nodes --role signer --tenant acme")?;
        node.run(&signer, "host add acme-4")?;
        node.run(&signer, "host add acme-5 --tenant acme --start")?;
        ensure_error(
            cluster.spline(&words("host add acme-1 --role worker")),
            "belongs to a tenant",
        )?;
        ensure_error(
            cluster.spline(&words("volume rename acme/web web")),
            "never change their tenant",
        )?;
        ensure_error(cluster.spline(&words("cluster open")), "acme")?;
        ensure_error(cluster.spline(&words("tenant rm acme")), "in use")
    })
}

fn join<'a>(cluster: &'a Cluster, network: &'a Namespace) -> Result<Node<'a>> {
    let invited = insist(cluster, &words("host add acme-1 --tenant acme"))?;
    let (dir, token) = (cluster.dir().join("acme-1"), invited[0]["token"].as_str());
    let mut join = cluster.command(&[
        "join",
        &cluster.mds_address().to_string(),
        token.context("no token")?,
    ])?;
    network.within(|| tool::run(join.env("SPLINE_TRUST_DIR", dir.join("trust"))))?;

    let keys = dir.join("keys");
    fs::create_dir_all(&keys)?;
    fs::copy(cluster.key_dir().join("acme.key"), keys.join("acme.key"))?;
    let host = network.within(|| Host::of(cluster, "acme-1", &format!("key_dir = {keys:?}\n")))?;
    Ok(Node {
        host,
        network,
        cluster,
        token: cluster.add_token("acme --role operator --tenant acme")?,
    })
}

fn sees_only_its_own(node: &Node<'_>) -> Result<()> {
    ensure_error(node.run("", "volume create acme/a 1M"), "SPLINE_TOKEN")?;
    node.spline("volume create acme/a 1M")?;
    let volumes = node.run("", "volume ls")?;
    ensure!(matches!(list(&volumes), [only] if only["key"] == "acme"), "{volumes}");

    let own = node.run("", "tenant ls")?;
    ensure!(
        list(&own["tenants"]).len() == 1 && own["public_images"][0] == "public/base@1",
        "{own}"
    );
    ensure_error(node.spline("volume create acme/large 10G"), "the quota of acme/")?;
    ensure_error(node.spline("volume info other"), "acme/")
}

fn copies_data(node: &Node<'_>) -> Result<()> {
    node.spline("clone public/base@1 acme/web")?;
    ensure!(node.spline("volume info acme/web")?["key"] == "acme");
    node.has_the_image("acme/web")?;

    node.spline("volume load image acme/loaded")?;
    let backup = node.spline("backup create acme/loaded")?["id"].take();
    node.spline(&format!("backup restore {} acme/back --lazy", backup.as_str().context("no id")?))?;
    node.has_the_image("acme/back")?;

    node.spline("volume rm acme/loaded --yes --snapshots delete")?;
    let id = node.spline("trash ls")?[0]["id"].take();
    node.spline(&format!("trash restore --id {id}"))?;
    node.has_the_image("acme/loaded")
}

fn moves_an_open_volume(node: &Node<'_>) -> Result<()> {
    let export = node.network.within(|| node.host.nbd("acme/a", &[]))?;
    let mut disk = export.connect()?;
    disk.write(0, &BLOCK)?;

    node.spline("volume move acme/a --pool cold")?;
    ensure!(disk.read(0, BLOCK.len() as u32)? == BLOCK);
    ensure!(node.spline("volume info acme/a")?["pool"] == "cold");
    Ok(())
}

fn mounts(node: &Node<'_>) -> Result<()> {
    node.spline("fs create acme/files 1G")?;
    let trust = format!("trust_dir={}", node.host.dir.join("trust").display());
    let mount = retry("a mount", || {
        node.network.within(|| Mount::new(node.cluster, "acme/files", "acme-1", &[&trust]))
    })?;

    let data = BLOCK.repeat(1024);
    fs::write(mount.path().join("file"), &data)?;
    ensure!(fs::read(mount.path().join("file"))? == data);
    mount.unmount()
}
