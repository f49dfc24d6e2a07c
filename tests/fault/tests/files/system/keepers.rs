//! A mount whose client and holder are started by keepers, as in Kubernetes.

use crate::fixture::{Fixture, shell, spline};
use anyhow::{Context, Result};
use rustix::process::Signal;
use spline_harness::MountProcess::{Client, Holder};
use spline_harness::{Mount, Process, binaries};

#[test]
fn a_mount_waits_for_the_next_keeper_and_loses_nothing() -> Result<()> {
    let fixture = Fixture::start()?;
    let (cluster, dir) = (&fixture.cluster, fixture.directory("pairs")?);
    let keeper = |role: &str| {
        let mut keeper = Process::new(role, binaries::find("spline-mount")?, vec![], &dir.local);
        keeper.add_arguments(&["keep", role, "--pair-dir", &dir.local.to_string_lossy()]);
        keeper.start().map(|()| keeper)
    };
    let mut keepers = [(keeper("serve")?, Client), (keeper("hold")?, Holder)];

    let status = spline(cluster, "cluster status")?;
    let options = format!(
        "pair_dir={},cluster={},volume_id={}",
        dir.local.display(),
        status["cluster_id"].as_str().context("no id")?,
        spline(cluster, "volume info shared")?["id"]
    );
    let mount = Mount::new(cluster, "shared", "c", &[&options])?;

    for (keeper, process) in &mut keepers {
        shell(mount.path(), "echo line >>pairs/file")?;
        keeper.kill9()?;
        mount.signal(*process, Signal::KILL)?;
        shell(
            &dir.local,
            "until compgen -G '*.serve' || compgen -G '*.hold'; do sleep 0.02; done",
        )?;
        keeper.start()?;
        mount.replace(*process, Signal::KILL)?;
        mount.pid(*process)?;
    }

    shell(mount.path(), "echo line >>pairs/file")?;
    mount.unmount()?;
    dir.shell("prints 3 grep -c line $B/file")?;
    fixture.finish()
}
