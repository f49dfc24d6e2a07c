//! A mount whose client and holder are started by supervisors, as in Kubernetes.

use crate::fixture::{Fixture, shell, spline};
use anyhow::{Context, Result};
use rustix::process::Signal;
use spline_harness::MountProcess::{Client, Holder};
use spline_harness::{Mount, Process, binaries};

#[test]
fn a_mount_waits_for_the_next_supervisor_and_loses_nothing() -> Result<()> {
    let fixture = Fixture::start()?;
    let (cluster, dir) = (&fixture.cluster, fixture.directory("pairs")?);
    let supervisor = |role: &str| {
        let mut supervisor =
            Process::new(role, binaries::find("spline-mount")?, vec![], &dir.local);
        supervisor.add_arguments(&["supervise", role, "--pair-dir", &dir.local.to_string_lossy()]);
        supervisor.start().map(|()| supervisor)
    };
    let mut supervisors = [(supervisor("serve")?, Client), (supervisor("hold")?, Holder)];

    let status = spline(cluster, "cluster status")?;
    let options = format!(
        "pair_dir={},cluster={},volume_id={}",
        dir.local.display(),
        status["cluster_id"].as_str().context("no id")?,
        spline(cluster, "volume info shared")?["id"]
    );
    let mount = Mount::new(cluster, "shared", "c", &[&options])?;

    for (supervisor, process) in &mut supervisors {
        shell(mount.path(), "echo line >>pairs/file")?;
        supervisor.kill9()?;
        mount.signal(*process, Signal::KILL)?;
        shell(
            &dir.local,
            "until compgen -G '*.serve' || compgen -G '*.hold'; do sleep 0.02; done",
        )?;
        supervisor.start()?;
        mount.replace(*process, Signal::KILL)?;
        mount.pid(*process)?;
    }

    shell(mount.path(), "echo line >>pairs/file")?;
    mount.unmount()?;
    dir.shell("prints 3 grep -c line $B/file")?;
    fixture.finish()
}
