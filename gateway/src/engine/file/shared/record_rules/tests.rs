//! The rules of records, with a source `a`, a destination `b` and a third gateway `c`.

use super::*;

const NOW: UnixTime = UnixTime(1000);

fn get(record: &Record, me: &Name, why: Claim) -> Result<Record, Obstacle> {
    claim(Some(record), me, why, false, NOW)
}

fn held() -> (Record, [Name; 3]) {
    let names = ["a", "b", "c"].map(|id| Name::new(id, ""));
    (claim(None, &names[0], Claim::Open, false, NOW).expect("is free"), names)
}

#[test]
fn a_file_goes_to_the_first_asker_after_the_holder_has_confirmed() {
    let (mut record, [a, b, c]) = held();
    record.ask(&b, NOW);
    record.ask(&c, NOW);
    assert!(!record.answer(&a, FIRST));
    record.withdraw(&b);
    record.give_back(&c);
    assert_eq!(get(&record, &b, Claim::Take(FIRST)), Err(Obstacle::Holder(a.clone())));
    assert_eq!(get(&record, &a, Claim::Kept(FIRST)), Err(Obstacle::Over));
    record.give_back(&a);
    assert_eq!(get(&record, &a, Claim::Open), Err(Obstacle::Asker(b.clone())));
    assert_eq!(get(&record, &c, Claim::Take(FIRST)), Err(Obstacle::Asker(b.clone())));
    let mut taken = get(&record, &b, Claim::Take(FIRST)).expect("is yielded");
    assert_eq!(get(&taken, &b, Claim::Take(FIRST)).as_ref(), Ok(&taken), "may be repeated");
    taken.give_back(&b);
    assert_eq!(get(&taken, &c, Claim::Take(FIRST)), Err(Obstacle::Over));
    let back = get(&taken, &a, Claim::Open).expect("is closed");
    assert_eq!(get(&back, &a, Claim::Resume(FIRST)), Err(Obstacle::Over));
}

#[test]
fn an_asker_that_gives_up_or_dies_keeps_nobody_away() {
    let (mut record, [a, b, _]) = held();
    record.ask(&b, NOW);
    record.withdraw(&b);
    assert!(record.answer(&a, FIRST));
    record.ask(&b, NOW);
    let later = UnixTime(NOW.0 + KEPT_SECONDS);
    record.expire(later);
    assert!(record.answer(&a, FIRST));
    record.ask(&b, NOW);
    record.expire(NOW);
    record.give_back(&a);
    let again = claim(Some(&record), &a, Claim::Open, false, later).expect("is no longer kept");
    assert_eq!(get(&again, &b, Claim::Take(FIRST)), Err(Obstacle::Over));
}

#[test]
fn an_asker_whose_clock_was_ahead_keeps_others_away_for_only_a_minute() {
    let (mut record, [a, b, c]) = held();
    record.ask(&b, UnixTime(NOW.0 + 1000 * KEPT_SECONDS));
    record.give_back(&a);
    let mut open_after = |seconds: u64| {
        let now = UnixTime(NOW.0 + seconds);
        record.limit_reservation(now);
        claim(Some(&record), &c, Claim::Open, false, now).map(drop)
    };

    assert_eq!(open_after(0), Err(Obstacle::Asker(b.clone())));
    assert_eq!(open_after(KEPT_SECONDS - 1), Err(Obstacle::Asker(b)));
    assert_eq!(open_after(KEPT_SECONDS), Ok(()));
}

#[test]
fn restarts_and_new_names_keep_the_epoch() {
    let (mut record, [a, b, renamed]) = held();
    assert_eq!(get(&record, &renamed, Claim::Kept(FIRST)).map(|it| it.epoch), Ok(FIRST));
    record.give_back(&a);
    assert_eq!(get(&record, &b, Claim::Resume(FIRST)), Err(Obstacle::Over));
    for why in [Claim::Open, Claim::Resume(FIRST), Claim::Resume(Epoch::new(0))] {
        assert!(get(&record, &a, why).expect("goes on").may_wait(&b, FIRST), "{why:?}");
    }
}

#[test]
fn force_needs_no_confirmation_but_revives_no_epoch() {
    let (record, [a, b, c]) = held();
    let mut forced = claim(Some(&record), &c, Claim::Open, true, NOW).expect("is forced");
    assert!(!forced.answer(&a, FIRST));
    assert_eq!(get(&forced, &a, Claim::Kept(FIRST)), Err(Obstacle::Over));
    assert_eq!(claim(Some(&forced), &b, Claim::Take(FIRST), true, NOW), Err(Obstacle::Over));
}
