//! Several exports of one volume on a host: only one process may write to it, unless the exports
//! are declared as shared. That stays so after an upgrade or a crash of the gateway.

use anyhow::ensure;
use spline_harness::vhost::DeviceOptions;
use spline_harness::{Export, Rig};

const SIZE: u64 = 64 << 20;

#[test]
fn a_disk_is_written_by_one_process_of_the_host() -> anyhow::Result<()> {
    let mut rig = Rig::file()?;
    let mut guest = rig.export_to_guest(&rig.create("disk", SIZE)?, DeviceOptions::default())?;
    let volume = guest.volume.clone();
    let refused = |rig: &Rig, process: Option<u32>| {
        let said = Export::refused(rig.dir(), &rig.gateway_socket(), &volume)?;
        let why = format!(
            "already exported for writing by process {}: volume={volume}",
            process.unwrap_or(0)
        );
        ensure!(said.contains(&why) && said.contains("--shared"), "{said}");
        Ok(())
    };
    refused(&rig, guest.nebd.id())?;
    rig.upgrade(None)?;
    refused(&rig, guest.nebd.id())?;

    // A reader does not disturb any other process.
    let reader = rig.export(&volume, true)?;
    reader.connect()?.read(0, 4096)?;

    // After a nebd was killed, the next one can use its volume at once.
    guest.nebd.kill9()?;
    let mut export = rig.export(&volume, false)?;
    let mut client = export.connect()?;
    client.write(0, &[1; 4096])?;
    // The volume stays reserved after a restart of the gateway, which then does not know the nebd
    // yet.
    rig.gateway_mut().restart()?;
    client.write(0, &[2; 4096])?;
    refused(&rig, export.nebd.id())?;
    export.nebd.restart()?;
    export.wait_until_serving()
}
