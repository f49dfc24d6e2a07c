use super::*;
use proptest::prelude::*;
use std::collections::HashSet;

const STEPS: usize = 500;

#[test]
fn a_wait_counts_for_the_step_in_whose_time_most_of_it_passed() {
    let start = Instant::now();
    let at = |second| start + Duration::from_secs(second);
    let mut costs = Costs::default();
    let wait = |from, to| Wait { since: at(from), time: at(to) - at(from) };
    costs.begin(at(1), Step::Upgrade);
    costs.add(wait(0, 3));
    costs.begin(at(5), Step::FreezeGateway(Duration::from_secs(12)));
    costs.begin(at(17), Step::CutLinks);
    costs.add(wait(4, 18));
    costs.add(wait(16, 19));
    costs.add(wait(16, 17));
    let longest: Vec<_> = costs.0.iter().map(|(_, _, longest)| longest.as_secs()).collect();
    assert_eq!(longest, [3, 14, 3]);
}

proptest! {
    #[test]
    fn equal_seeds_give_equal_schedules(seed: u64) {
        let steps = || Schedule::new(seed).take(STEPS).collect::<Vec<_>>();
        prop_assert_eq!(steps(), steps());
        prop_assert_ne!(steps(), Schedule::new(seed ^ 1).take(STEPS).collect::<Vec<_>>());
    }

    #[test]
    fn at_most_one_chunkserver_is_away_and_not_for_long(seed: u64) {
        let mut away = None;
        for (at, PlannedStep { step, .. }) in Schedule::new(seed).take(STEPS).enumerate() {
            match step {
                Step::ReplaceDisk(_) | Step::SwapDisks(_) | Step::FillDisk | Step::FreeDisk => {
                    prop_assert_eq!(away, None);
                }
                Step::KillChunkserver(number) | Step::MistakeChunkserver(number, _) => {
                    prop_assert!(number < CHUNKSERVERS);
                    prop_assert_eq!(away.replace((number, at)), None);
                }
                Step::StartChunkserver(number) => {
                    let (killed, since) = away.take().expect("one that is away");
                    prop_assert_eq!(killed, number);
                    prop_assert!(at - since <= AWAY_STEPS_MAX + 1);
                }
                _ => {}
            }
        }
    }

    #[test]
    fn a_disk_is_not_full_for_long(seed: u64) {
        let mut full = None;
        for (at, PlannedStep { step, .. }) in Schedule::new(seed).take(STEPS).enumerate() {
            match step {
                Step::FillDisk => prop_assert_eq!(full.replace(at), None),
                Step::FreeDisk => prop_assert!(full.take().is_some()),
                Step::TakeElsewhere(_) => prop_assert_eq!(full, None),
                _ => prop_assert!(full.is_none_or(|since| at - since <= FULL_STEPS_MAX + 1)),
            }
        }
    }

    #[test]
    fn everything_happens_in_the_end(seed: u64) {
        // The rarest step occurs about once in 70 steps. So many steps without it do not occur.
        let mut steps = Schedule::new(seed).take(100 * STEPS);
        let mut kinds = HashSet::new();
        while kinds.len() < 15 {
            kinds.insert(steps.next().expect("a step of each kind").step.kind());
        }
    }
}
