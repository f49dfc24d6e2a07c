//! Tests of the words, the times and the retention of schedules.

use super::*;
use proptest::prelude::*;

/// Friday, 25 December 2026, 00:00.
const FRIDAY: u64 = 1_798_156_800_000;

fn rule(text: &str) -> Rule {
    text.parse().expect("a rule")
}

fn kept(text: &str, times: &[u64]) -> Vec<u64> {
    let expired = rule(text).expired(times.iter().map(|time| (*time, *time)).collect());
    times.iter().copied().filter(|time| !expired.contains(time)).collect()
}

#[test]
fn rules_are_read_shown_and_timed() {
    for (text, shown, next) in [
        ("every 1h keep 24 hourly 7 daily", "every 1h keep 24 hourly 7 daily", "20261225-030000"),
        (
            "Every day at 2:00 UTC keep 4 weekly, 7 daily",
            "every day at 02:00 keep 7 daily 4 weekly",
            "20261226-020000",
        ),
        ("every 24h at 02:01 keep 1", "every day at 02:01 keep 1 last", "20261225-020100"),
        ("every sunday at 23:59 keep 2 yearly", "every sunday at 23:59 keep 2 yearly", "20261227-235900"),
        ("every week keep last 3", "every monday at 00:00 keep 3 last", "20261228-000000"),
        ("every 15 minutes keep 3", "every 15m keep 3 last", "20261225-021500"),
        ("every 2s keep 3", "every 2s keep 3 last", "20261225-020002"),
    ] {
        assert_eq!(rule(text).to_string(), shown);
        assert_eq!(rule(shown), rule(text));
        assert_eq!(name_at(rule(text).next_after(FRIDAY + 2 * HOUR)), format!("auto-{next}"), "{text}");
    }
}

#[test]
fn a_wrong_rule_is_told_what_is_wrong() {
    for (text, told) in [
        ("0 2 * * *", "begins with"),
        ("every 1h", "how many to keep"),
        ("every 5 keep 1", "takes an interval"),
        ("every 5ms keep 1", "takes an interval"),
        ("every month keep 1", "takes an interval"),
        ("every 1M keep 1", "minutes or months"),
        ("every 0s keep 1", "from 1s"),
        ("every 4000000000w keep 1", "to 366d"),
        ("every 1h at 02:00 keep 1", "whole days"),
        ("every day at 24:00 keep 1", "to 23:59"),
        ("every day at 02:00 cet keep 1", "in UTC"),
        ("every day keep 0", "from 1 on"),
        ("every day keep 7 days", "hourly, daily"),
        ("every day keep 7 daily 4", "followed by"),
        ("every day keep 7 daily 4 daily", "twice"),
    ] {
        let error = text.parse::<Rule>().expect_err(text);
        assert!(error.contains(told) && error.contains(text), "{error}");
    }
}

#[test]
fn the_newest_of_each_period_that_has_one_is_kept() {
    let at = |day: u64, hour: u64| FRIDAY + day * DAY + hour * HOUR;
    let times = [at(0, 1), at(2, 1), at(2, 23), at(3, 0), at(6, 23), at(7, 0), at(60, 1), at(60, 2)];
    for (keep, expected) in [
        ("2", &[6, 7][..]),
        ("3 daily", &[4, 5, 7]),
        ("9 weekly", &[2, 5, 7]),
        ("9 monthly", &[4, 5, 7]),
        ("2 hourly 2 yearly", &[4, 6, 7]),
    ] {
        let expected: Vec<_> = expected.iter().map(|index| times[*index]).collect();
        assert_eq!(kept(&format!("every 1h keep {keep}"), &times), expected, "{keep}");
    }
}

#[test]
fn the_last_one_stays_after_the_clock_was_set_back() {
    assert_eq!(kept("every 1h keep 1 daily", &[FRIDAY + WEEK, FRIDAY]), [FRIDAY]);
}

proptest! {
    #[test]
    fn deleting_after_each_run_keeps_the_same_as_deleting_once(times in prop::collection::btree_set(0..90 * DAY, 1..40)) {
        let (text, times) = ("every 1h keep 2 last 3 daily 3 weekly 2 monthly", Vec::from_iter(times));
        let stepwise = times.iter().fold(Vec::new(), |left, time| kept(text, &[left, vec![*time]].concat()));
        prop_assert!(stepwise.len() <= rule(text).most_kept());
        prop_assert_eq!(stepwise, kept(text, &times));
    }

    #[test]
    fn what_is_accepted_is_read_back_from_the_tables(text in "every [0-9]{0,3} ?[smhdwä]( at [0-2][0-9]:[0-6]0)? keep [0-9]{1,2}") {
        if let Ok(parsed) = text.parse::<Rule>() {
            prop_assert_eq!(rule(&parsed.to_string()), parsed);
        }
    }
}
