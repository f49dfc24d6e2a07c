//! Backups to a directory: what they send, what they restore, and what they leave behind.

use anyhow::ensure;
use serde_json::json;
use spline_fault::backup_fixture::{BackupFixture, MIB, Model, id_of, objects};
use spline_fault::eventually;

#[test]
fn a_second_backup_sends_only_changes_and_deletion_empties_the_store() -> anyhow::Result<()> {
    let fixture = BackupFixture::start("")?;
    let ranges: Vec<_> = (0..16).map(|eighth| (eighth * 2 * MIB, MIB / 4)).collect();
    let before = Model::create(&fixture.cluster, "vm", 32 * MIB, &ranges)?;
    let first = fixture.back_up("vm --name first")?;
    let after = before.changed(&fixture.cluster, "vm", &[(18 * MIB + 512, 512)])?;
    ensure!(fixture.back_up("vm --name first")? == first, "a named backup is made once");
    let told = fixture.run("backup create vm")?;
    let (second, bytes) = (id_of(&told)?, |key: &str| told[key].as_u64().unwrap_or(0) as usize);
    ensure!(told["base"] == first && (MIB / 4..MIB / 2).contains(&bytes("sent_bytes")), "{told}");
    // Some unchanged eighths are compared.
    ensure!((2 * MIB..=10 * MIB).contains(&bytes("read_bytes")), "{told}");
    ensure!(objects(&fixture.store, "/d/")?.len() == 17);
    fixture.restores_to(&first, &before)?;

    let copy = fixture.cluster.add_store("copy")?;
    spline_harness::Tool::new("cp").args(["-aT"]).args([&fixture.store, &copy]).run()?;
    // The copy has brought the marker of the original.
    fixture.cluster.add_store("copy")?;
    fixture.says(&format!("backup rm {first} --yes"), 1, "--store")?;
    fixture.run("backup store rm copy")?;
    fixture.says(&format!("backup rm {first}"), 2, "--yes")?;
    fixture.run(&format!("backup rm {first} --yes"))?;
    eventually("the replaced eighth to be swept", || {
        fixture.run("backup sweep")?;
        Ok(objects(&fixture.store, "/d/")?.len() == 16)
    })?;
    ensure!(fixture.run(&format!("backup rm {first} --yes"))?["existed"] == false);
    fixture.says(&format!("backup restore {first} other"), 4, &first)?;
    fixture.says(&format!("backup restore {second} vm"), 3, "vm")?;
    fixture.restores_to(&second, &after)?;

    fixture.run(&format!("backup rm {second} --yes"))?;
    fixture.sweep_until_empty()?;
    ensure!(fixture.run("backup ls")? == json!([]));
    Ok(())
}
