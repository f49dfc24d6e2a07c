//! A virtual machine in QEMU keeps working while its gateway is stopped, upgraded and killed.

use super::host::{self, GATEWAY, NEBD, VHOST_SOCKET};
use crate::guest::scripts::script;
use anyhow::{Context, ensure};
use spline_harness::guest::Machine as Hardware;
use spline_harness::{Guest, Machine, Stalls, rounds};
use std::time::{Duration, Instant};

/// Answers of the disk to wait for before and after each event.
const BEATS: usize = 5;
/// Rounds unless `SPLINE_ROUNDS` is set.
const USUAL_ROUNDS: usize = 1;
/// How long the gateway stays away at the end, for each round. At most a minute.
const AWAY: Duration = Duration::from_secs(2);
const AWAY_MAX: Duration = Duration::from_secs(60);

type Deed = fn(&Machine) -> anyhow::Result<()>;

const DEEDS: [(&str, Deed); 4] = [
    ("gateway killed, in a guest", |machine| {
        machine.systemctl(&["kill", "--signal", "KILL", GATEWAY]).map(drop)
    }),
    ("gateway stopped and started, in a guest", |machine| {
        machine.systemctl(&["stop", "spline-gateway.socket"])?;
        machine.systemctl(&["start", GATEWAY]).map(drop)
    }),
    ("gateway upgraded, in a guest", |machine| machine.systemctl(&["reload", GATEWAY]).map(drop)),
    ("gateway restarted, in a guest", |machine| machine.systemctl(&["restart", GATEWAY]).map(drop)),
];

mod soak {
    use super::*;

    #[test]
    fn a_guest_that_verifies_goes_on_whatever_happens_to_the_gateway() -> anyhow::Result<()> {
        let machine = host::with_a_guest()?;
        let nebd = host::main_pid(&machine, NEBD)?;
        let dir = tempfile::tempdir()?;
        let hardware = Hardware::new([(&*machine.path(VHOST_SOCKET), 4)]);
        let text = script(&[], include_str!("../guest/scripts/faults.sh"));
        let mut guest = Guest::start(dir.path(), "systemd", &hardware, &text)?;

        let mut stalls = Stalls::default();
        let rounds = rounds(USUAL_ROUNDS);
        for round in 0..rounds {
            guest.wait_for_beats(BEATS)?;
            guest.longest_gap()?;
            guest.wait_for_beats(2 * BEATS)?;
            stalls.add("nothing happens, in a guest", guest.longest_gap()?);
            for (what, deed) in DEEDS {
                guest.wait_for_beats(BEATS)?;
                guest.longest_gap()?;
                let before = host::main_pid(&machine, GATEWAY)?;
                deed(&machine).with_context(|| format!("round={round} {what}"))?;
                host::wait_for_another(&machine, GATEWAY, &before)?;
                guest.wait_for_beats(BEATS)?;
                stalls.add(what, guest.longest_gap()?);
            }
        }

        // nebd has the file itself, so the disk answers without a gateway.
        for unit in ["spline-gateway.socket", GATEWAY] {
            machine.systemctl(&["stop", unit])?;
        }
        let (since, away) = (Instant::now(), AWAY_MAX.min(AWAY * rounds as u32));
        while since.elapsed() < away {
            guest.wait_for_beats(1)?;
        }
        stalls.add("gateway away, in a guest", guest.longest_gap()?);
        machine.systemctl(&["start", GATEWAY])?;
        guest.wait_for_beats(BEATS)?;

        guest.tell("stop")?;
        ensure!(guest.wait_for("passes ")? != "0", "fio has verified nothing");
        guest.finish()?;
        ensure!(host::main_pid(&machine, NEBD)? == nebd, "nebd lives on");
        machine.finish();
        stalls.print();
        Ok(())
    }
}
