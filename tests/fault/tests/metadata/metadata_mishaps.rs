//! Mishaps of one of several metadata servers, or of all: an old copy of a directory, a disk that
//! hangs, new addresses, other settings.

use anyhow::{Context, ensure};
use spline_fault::retry;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::{Cluster, Shape, Tool, ensure_error, ports, tool, wait_until};
use std::fs;
use std::path::Path;

fn with_cluster(test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let mut cluster = Cluster::start_as(&Shape { copysets: Some(1), ..Shape::default() })?;
    test(&mut cluster).with_context(|| cluster.logs())
}

/// Copies the directory of a server, which is stopped meanwhile.
fn copy(cluster: &mut Cluster, at: usize, to: &Path) -> anyhow::Result<()> {
    cluster.metadata_server(at).terminate(RECOVERY_LIMIT)?;
    Tool::new("cp")
        .args(["-a".as_ref(), cluster.metadata_dir(at).as_os_str(), to.as_os_str()])
        .run()?;
    cluster.metadata_server(at).start()
}

/// Starts a server on another directory.
fn start_on(cluster: &mut Cluster, at: usize, dir: &Path) -> anyhow::Result<()> {
    cluster.metadata_server(at).kill9()?;
    fs::remove_dir_all(cluster.metadata_dir(at))?;
    std::os::unix::fs::symlink(dir, cluster.metadata_dir(at))?;
    cluster.metadata_server(at).start()
}

/// One copy is from the time when the server had the only vote, so it takes itself for the leader.
#[test]
fn a_member_on_an_old_copy_ends() -> anyhow::Result<()> {
    with_cluster(|cluster| {
        let [alone, member] = ["alone", "member"].map(|name| cluster.dir().join(name));
        copy(cluster, 0, &alone)?;
        cluster.grow_metadata(3)?;
        copy(cluster, 0, &member)?;
        cluster.create_volume("later", "1G")?;
        cluster.wait_for_metadata_group()?;
        for old in [member, alone] {
            let before = cluster.mds.log()?.len();
            start_on(cluster, 0, &old)?;
            let status = cluster.mds.wait_for_end(RECOVERY_LIMIT)?;
            ensure!(
                status.code() == Some(4) && cluster.mds.log()?[before..].contains("old copy"),
                "{status}"
            );
            cluster.spline(&["volume", "info", "later"])?;
        }
        Ok(())
    })
}

#[test]
fn servers_that_have_all_moved_find_each_other_and_keep_their_settings() -> anyhow::Result<()> {
    with_cluster(|cluster| {
        cluster.grow_metadata(3)?;
        ensure_error(cluster.spline(&["cluster", "set", "replicas=5"]), "zones=3")?;
        let settings = cluster.spline(&["cluster", "set", "operators_max=7"])?;
        ensure!(settings["operators_max"] == "7" && settings["copysets"] == "1", "{settings}");

        let new: Vec<String> = ports::free(3)?.iter().map(ToString::to_string).collect();
        (0..3).try_for_each(|at| cluster.metadata_server(at).kill9())?;
        for (at, address) in new.iter().enumerate() {
            cluster.metadata_server(at).add_arguments(&[
                "--listen",
                address,
                "--join",
                &new.join(","),
                "--copysets",
                "50",
            ]);
            cluster.metadata_server(at).start()?;
        }
        let spline =
            |arguments: &[&str]| cluster.spline(&[arguments, &["--mds", &new[0]]].concat());
        retry("the group to be whole at its new addresses", || {
            let group = spline(&["mds", "status"])?;
            ensure!(
                group["warnings"][0].is_null()
                    && new.iter().all(|address| group.to_string().contains(address)),
                "{group}"
            );
            Ok(())
        })?;
        ensure!(
            spline(&["cluster", "set"])? == settings,
            "a server's own configuration has changed the cluster's settings"
        );
        Ok(())
    })
}

/// The majority was only suspended, and does not know the address of the restored server.
#[test]
fn servers_that_return_after_a_restore_end() -> anyhow::Result<()> {
    with_cluster(|cluster| {
        cluster.grow_metadata(3)?;
        (1..3).try_for_each(|at| cluster.metadata_server(at).stop())?;
        cluster.mds.kill9()?;
        cluster.mds.add_arguments(&["--listen", &ports::free(1)?[0].to_string()]);
        tool::run(
            cluster.mds.command().args(["restore", "--go-back"]).arg(cluster.metadata_dir(0)),
        )?;
        cluster.mds.start()?;
        (1..3).try_for_each(|at| cluster.metadata_server(at).cont())?;
        (1..3).try_for_each(|at| {
            let server = cluster.metadata_server(at);
            ensure!(
                server.wait_for_end(RECOVERY_LIMIT)?.code() == Some(4)
                    && server.log()?.contains("was restored")
            );
            Ok(())
        })
    })
}

#[test]
fn a_server_on_an_empty_directory_replaces_no_backup() -> anyhow::Result<()> {
    with_cluster(|cluster| {
        let file = cluster.dir().join("backup").display().to_string();
        cluster.spline(&["mds", "backup", &file])?;
        let good = fs::read(&file)?;
        let empty = tempfile::tempdir()?;
        start_on(cluster, 0, empty.path())?;
        cluster.metadata_group()?;
        let refused = cluster.spline(&["mds", "backup", &file]).err().context("it was written")?;
        ensure!(
            format!("{refused:#}").contains("nothing to back up") && fs::read(&file)? == good,
            "{refused:#}"
        );
        Ok(())
    })
}

mod system {
    use super::*;
    use spline_harness::small_disk::SmallDisk;

    /// A file system on which all writes wait, until this is dropped.
    struct Frozen<'a>(&'a Path);

    impl Drop for Frozen<'_> {
        fn drop(&mut self) {
            fsfreeze("--unfreeze", self.0).expect("thaws");
        }
    }

    fn fsfreeze(flag: &str, path: &Path) -> anyhow::Result<()> {
        Tool::new("fsfreeze").args([flag.as_ref(), path.as_os_str()]).run().map(drop)
    }

    #[test]
    fn a_leader_whose_disk_hangs_hands_over() -> anyhow::Result<()> {
        let disk = SmallDisk::mount(128 << 20)?;
        with_cluster(|cluster| {
            let dir = disk.path().join("mds");
            copy(cluster, 0, &dir)?;
            start_on(cluster, 0, &dir)?;
            cluster.grow_metadata(3)?;
            wait_until("the first server to lead", RECOVERY_LIMIT, || {
                let leader @ 1.. = cluster.metadata_leader()? else { return Ok(Some(())) };
                cluster.metadata_server(leader).restart()?;
                cluster.wait_for_metadata_group().map(|_| None)
            })?;
            cluster.create_volume("disk", "1G")?;
            fsfreeze("--freeze", disk.path())?;
            let frozen = Frozen(disk.path());
            retry("a change to be made", || cluster.spline(&["volume", "resize", "disk", "2G"]))?;
            ensure!(cluster.metadata_leader()? != 0, "the disk does not hang");
            drop(frozen);
            cluster.wait_for_metadata_group().map(drop)
        })
    }
}
