//! A day in ten minutes: the cluster grows, disks are drained, lost and maintained, metadata
//! servers fail and are replaced, backups are made and one is restored, all in random order. Many
//! events are interrupted by a kill. Meanwhile clients verify their data and allocate segments.
//! They get no error, no acknowledged write is lost, and no old data returns.
//!
//! A seed determines the sequence; one day follows the other. The test prints the seed and each
//! event. `SPLINE_SEED` sets the seed, and `SPLINE_SOAK_SECONDS` the duration.
//!
//! [`fixture`] has the cluster and its clients. The events are in [`disks`] and [`metadata`].

mod disks;
mod fixture;
mod metadata;

use anyhow::Context;
use fixture::Fixture;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use spline_harness::{Stalls, seed, soak_time};
use std::io::Write;
use std::time::{Duration, Instant};

/// The default duration, which sees only the first events. A longer run lasts at least one whole
/// day.
const USUAL_TIME: Duration = Duration::from_secs(6);

/// An event's name, and what happens.
type Event = (&'static str, fn(&mut Fixture) -> anyhow::Result<()>);

/// The events of a day, and how often each happens.
const DAY: [(usize, Event); 15] = [
    (4, ("disk added", Fixture::grow)),
    (2, ("disk drained and removed", Fixture::drain)),
    (1, ("drain called off", Fixture::call_off_drain)),
    (1, ("disk lost, given up", Fixture::give_up_disk)),
    (1, ("disk lost, rebuilt unasked", Fixture::lose_disk)),
    (2, ("zone maintained", Fixture::maintain_zone)),
    (1, ("leaders balanced", Fixture::balance_leaders)),
    (3, ("metadata leader killed", Fixture::kill_leader)),
    (1, ("metadata leader stopped", Fixture::stop_leader)),
    (1, ("metadata leader frozen", Fixture::freeze_leader)),
    (1, ("metadata leader cut off", Fixture::cut_off_leader)),
    (1, ("metadata server replaced", Fixture::replace_member)),
    (3, ("backup", Fixture::back_up)),
    (2, ("gateway killed", Fixture::kill_gateway)),
    (2, ("volumes created and deleted", Fixture::change_volumes)),
];
/// Each day also has one of these, in turn.
const RESTORES: [Event; 3] = [
    ("restore from a backup", Fixture::restore_backup),
    ("restore from a survivor", Fixture::restore_survivor),
    ("restore from the chunkservers", Fixture::restore_catalogue),
];
/// What may interrupt an event.
const INTERRUPTIONS: [Event; 3] = [
    ("metadata leader", Fixture::restart_leader),
    ("chunkserver", Fixture::restart_chunkserver),
    ("gateway", Fixture::kill_gateway),
];

/// Not with a macro, because the test harness would hide the output of a successful test.
fn say(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

fn live(
    fixture: &mut Fixture,
    seed: u64,
    time: Duration,
    stalls: &mut Stalls,
) -> anyhow::Result<()> {
    let (mut random, begun) = (StdRng::seed_from_u64(seed), Instant::now());
    for (day, restore) in RESTORES.into_iter().cycle().skip((seed % 3) as usize).enumerate() {
        let mut events: Vec<Event> = DAY
            .into_iter()
            .flat_map(|(count, event)| vec![event; count])
            .chain([restore])
            .collect();
        events.shuffle(&mut random);
        for (name, event) in events {
            if begun.elapsed() >= time && (day > 0 || time <= USUAL_TIME) {
                return Ok(());
            }
            say(&format!("{:>5} s, day {}: {name}", begun.elapsed().as_secs(), day + 1));
            fixture.random = StdRng::seed_from_u64(random.random());
            fixture.interruption =
                INTERRUPTIONS.choose(&mut random).copied().filter(|_| random.random_bool(0.7));
            event(fixture).context(name)?;
            stalls.add(name, fixture.settle().with_context(|| format!("after: {name}"))?);
        }
    }
    Ok(())
}

#[test]
fn a_day_in_ten_minutes() -> anyhow::Result<()> {
    let (seed, time) = (seed()?, soak_time(USUAL_TIME)?);
    say(&format!("\na day: seed={seed} time={time:?} (again: SPLINE_SEED={seed})"));
    let (mut fixture, mut stalls) = (Fixture::new(seed)?, Stalls::default());
    live(&mut fixture, seed, time, &mut stalls)
        .with_context(|| format!("{}{stalls}seed={seed}", fixture.cluster.logs()))?;
    let counts = fixture.finish().with_context(|| format!("{stalls}in the end: seed={seed}"))?;
    say(&format!("a day: seed={seed} violations=0 {counts:?}\n{stalls}"));
    Ok(())
}
