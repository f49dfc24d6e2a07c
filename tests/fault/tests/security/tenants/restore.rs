//! The metadata comes back from a backup that lacks a tenant, after the intruder has left false
//! numbers behind (`tenant_survives_restore`).

use super::chunks::{ask, command};
use super::{Fixture, OWN};
use anyhow::{Result, ensure};
use spline_fault::eventually;
use spline_fault::operator::{ensure_refused, restore_metadata, wait_for_warning};
use spline_foreign::chunks::{is_refusal, request};
use spline_harness::Host;
use spline_types::{ChunkOp, Epoch, View, VolumeId};

/// Ids with this number would use the counter up.
const ABSURD: u64 = 1 << 46;

#[test]
fn a_tenant_that_the_backup_lacks_keeps_its_volumes_and_its_number() -> Result<()> {
    Fixture::play(|fixture| {
        let backup = fixture.cluster.dir().join("backup");
        fixture.spline(&format!("mds backup {}", backup.display()))?;
        fixture.spline("tenant add late --size 1T")?;
        let config = fixture.keys.join_tenant(&fixture.cluster, "late-node", "late")?;
        let host = Host::of(&fixture.cluster, "late-node", &config)?;
        let guest = fixture.start_guest(&host, "late/disk")?;
        let (late, number) =
            (fixture.target("late/disk")?, fixture.tenant("late")?["number"].take());

        let (own, leader) = (fixture.target(OWN)?.id, fixture.chunkserver(fixture.leader()?)?);
        for id in [own, own + ABSURD] {
            let mut write = command(id, ChunkOp::Write, View::PLAIN);
            write.fence.epoch = Epoch::new(u64::MAX - 1);
            ask(leader, &fixture.intruder, &write)??;
        }

        restore_metadata(&mut fixture.cluster, &backup)?;
        guest.goes_on()?;
        eventually("the volume's name", || Ok(fixture.target("late/disk")?.id == late.id))?;
        let read = request(&command(late.id, ChunkOp::Read, View::PLAIN));
        ensure!(is_refusal(&leader.ask(&fixture.intruder, 0, read)?));

        ensure!(wait_for_warning(&fixture.cluster, "false_numbers")?.to_string().contains(OWN));
        wait_for_warning(&fixture.cluster, "tenant_found")?;
        ensure_refused(&fixture.cluster, &["volume", "create", "late/new", "1M"], "settings")?;
        fixture.spline("tenant set late --size 1T")?;
        fixture.start_guest(&host, "late/new")?.finish()?;
        let new = fixture.target("late/new")?;
        ensure!(VolumeId::new(new.id).number() < ABSURD && new.epoch < ABSURD, "{new:?}");

        fixture.spline("tenant add next --size 1T")?;
        ensure!(fixture.tenant("next")?["number"].as_u64() > number.as_u64());
        guest.finish()
    })
}
