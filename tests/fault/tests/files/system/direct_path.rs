//! Large data between mounts and chunkservers.

use crate::fixture::{Fixture, check, shell, spline, start_cluster};
use anyhow::{Result, ensure};
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::{Mount, metrics, wait_calmly};

const MIB: f64 = (1 << 20) as f64;

fn count(fixture: &Fixture, name: &str) -> Result<f64> {
    metrics::sum(fixture.metrics, &format!("spline_fileserver_{name}_total"))
}

fn wait_for_count(fixture: &Fixture, name: &str, least: f64) -> Result<()> {
    wait_calmly(name, RECOVERY_LIMIT, || Ok((count(fixture, name)? >= least).then_some(())))
}

#[test]
fn large_data_passes_no_server_and_its_space_is_freed_behind_a_fence() -> Result<()> {
    // A fence may come in the middle of an overwrite, whose other space then needs a second fence.
    let fixture = Fixture::with_server(start_cluster()?, "fence_every = \"1s\"\n", "")?;
    let dir = fixture.directory("large")?;
    dir.shell(
        "head -c 16M /dev/urandom >data
         dd if=data of=$A/file bs=1M conv=fsync
         cmp data $B/file",
    )?;
    wait_for_count(&fixture, "direct_written_bytes", 16.0 * MIB)?;
    wait_for_count(&fixture, "direct_read_bytes", 16.0 * MIB)?;

    // The second mount has the old extents, and the first an old grant.
    dir.shell(
        "change() { for file in data $1/file; do dd if=new of=$file conv=notrunc ${@:2}; done; }
         head -c 4M /dev/urandom >new
         change $A bs=1M seek=2
         change $B bs=1000 seek=3000 count=9
         cmp data $A/file; cmp data $B/file",
    )?;
    wait_for_count(&fixture, "freed_bytes", 4.0 * MIB)?;
    ensure!(count(&fixture, "fences")? >= 1.0);
    dir.shell(
        "dd if=data of=$A/copy bs=1M
         dd if=$B/file iflag=direct bs=1M | cmp data
         cmp data $B/copy",
    )?;
    fixture.finish()
}

#[test]
fn a_clone_of_an_encrypted_file_system_is_written_with_and_without_the_key() -> Result<()> {
    let fixture = Fixture::on(start_cluster()?.encrypted()?)?;
    let (cluster, dir) = (&fixture.cluster, fixture.directory("dir")?);
    dir.shell("seq -f secret-%09g 300000 >data; dd if=data of=$A/file bs=1M; cmp data $B/file")?;
    ensure!(count(&fixture, "direct_written_bytes")? == 0.0, "these mounts have no key");

    spline(cluster, "clone shared clone")?;
    let key = format!("key_dir={}", cluster.key_dir().display());
    let clone = Mount::new(cluster, "clone", "c", &[&key])?;
    dir.shell(&format!(
        "file={}/dir/file
         cmp data $file
         for to in data $file; do dd if=$A/file of=$to bs=1M seek=2 count=2 conv=notrunc,fsync; done
         dd if=$file iflag=direct bs=1M | cmp data
         fails differ cmp data $B/file",
        clone.path().display()
    ))?;
    wait_for_count(&fixture, "direct_written_bytes", 2.0 * MIB)?;
    shell(&cluster.data_dir(0), "prints '' sh -c '! grep -rlF secret-'")?;

    clone.unmount()?;
    check(cluster, "clone")?;
    fixture.finish()
}
