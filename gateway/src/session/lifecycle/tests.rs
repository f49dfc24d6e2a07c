//! Every state against every event, and so every pair of upgrade, takeover, move and close.

use super::{Event, Lifecycle, State};
use futures_util::FutureExt;
use std::collections::BTreeSet;
use tokio_util::sync::CancellationToken;

/// The state after each event. `+m` is moving, `+d` in doubt, `+due` due; `-` can not occur.
const TABLE: &str = "
    state     hand_over  doubt     end_doubt move      abort    request   replace   close
    open      over       open+d    open      open+m    open     due       repl      open
    open+m    over+m     open+m+d  open+m    open+m    open     -         -         open+m
    open+d    over+d     open+d    open      open+m+d  open+d   -         -         open+d
    open+m+d  over+m+d   open+m+d  open+m    open+m+d  open+d   -         -         open+m+d
    over      over       over+d    over      over+m    over     -         -         over
    over+m    over+m     over+m+d  over+m    over+m    over     -         -         over+m
    over+d    over+d     over+d    over      over+m+d  over+d   -         -         over+d
    over+m+d  over+m+d   over+m+d  over+m    over+m+d  over+d   -         -         over+m+d
    due       -          -         due       -         -        due       repl+due  due
    repl      -          -         repl      -         -        repl+due  repl      repl
    repl+due  -          -         repl+due  -         -        repl+due  repl+due  repl+due
";

/// Defines `EVENTS` and `column` from one list, so that a missing event does not compile.
macro_rules! events {
    ($($variant:ident $(($repeater:tt))? => $column:literal,)*) => {
        const EVENTS: &[Event<()>] = &[$(Event::$variant $(($repeater))?),*];

        fn column(event: &Event<()>) -> &'static str {
            match event {
                $(Event::$variant $(($repeater))? => $column,)*
            }
        }
    };
}

events! {
    HandOver => "hand_over",
    BeginDoubt => "doubt",
    EndDoubt => "end_doubt",
    BeginMove(()) => "move",
    AbortMove => "abort",
    RequestTakeover => "request",
    Replace => "replace",
    Close => "close",
}

fn row(state: &State<()>) -> String {
    let name = match state {
        State::Open(_) => "open",
        State::HandedOver(_) => "over",
        State::Due => "due",
        State::Replaced { is_due: false } => "repl",
        State::Replaced { is_due: true } => "repl+due",
    };
    let moving = if state.repeater().is_some() { "+m" } else { "" };
    let in_doubt = if state.is_in_doubt() { "+d" } else { "" };
    format!("{name}{moving}{in_doubt}")
}

fn expected(row: &str, column: &str) -> Option<&'static str> {
    let mut lines = TABLE.trim().lines();
    let at = lines.next()?.split_whitespace().position(|name| name == column)?;
    let line = lines.find(|line| line.split_whitespace().next() == Some(row))?;
    line.split_whitespace().nth(at)
}

#[test]
fn every_event_in_every_state_has_the_expected_result() {
    let mut seen = BTreeSet::new();
    let mut pending = vec![State::<()>::initial()];

    while let Some(state) = pending.pop() {
        let from = row(&state);
        if !seen.insert(from.clone()) {
            continue;
        }
        for event in EVENTS {
            let (name, next) = (column(event), state.after(event));
            let to = next.as_ref().map_or_else(|| "-".to_owned(), row);
            assert_eq!(Some(to.as_str()), expected(&from, name), "state={from} event={name}");
            pending.extend(next);
        }
    }

    assert_eq!(seen.len(), TABLE.trim().lines().skip(1).count(), "a row is never reached");
}

#[test]
fn only_a_takeover_and_a_close_end_the_links() {
    let ending = Vec::from_iter(EVENTS.iter().filter(|event| event.ends_links()).map(column));

    assert_eq!(ending, ["request", "replace", "close"]);
}

#[test]
fn a_shutdown_ends_the_links_and_keeps_the_doubt() {
    let gateway = CancellationToken::new();
    let lifecycle = Lifecycle::new(gateway.child_token());
    lifecycle.begin_doubt();
    lifecycle.hand_over();
    assert!(!lifecycle.is_leaving());

    gateway.cancel();

    assert!(lifecycle.is_leaving() && lifecycle.is_handed_over());
    assert!(lifecycle.end_doubt());
    assert!(!lifecycle.end_doubt());
}

#[test]
fn a_takeover_wakes_its_waiters_only_when_it_is_done() {
    let gateway = CancellationToken::new();
    let lifecycle = Lifecycle::new(gateway.child_token());

    lifecycle.request_takeover();
    assert!(lifecycle.is_due() && lifecycle.is_leaving());
    assert!(lifecycle.replaced().now_or_never().is_none());

    lifecycle.replace();
    assert!(lifecycle.replaced().now_or_never().is_some());
    assert!(!gateway.is_cancelled());
}
