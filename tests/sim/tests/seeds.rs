//! Seeds that have found a bug, and that a seed repeats exactly. Each test of a bug names its break
//! in `tests/broken-builds`.
#![cfg(target_arch = "x86_64")]

use std::process::Command;

/// Returns what a seed prints, which must pass.
fn run(seed: u64, detail: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_spline-sim"));
    let ran = command.args(["--seed", &seed.to_string()]).args(detail).output().expect("starts");

    let text = String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned();
    assert!(ran.status.success() && text.contains(&format!("passed seed={seed} hash=")), "{text}");
    text
}

/// `retry-overtaken`
#[test]
fn a_retried_write_does_not_undo_a_later_one() {
    run(156, &["--quiet"]);
}

/// `discards-keep-space`
#[test]
fn an_idle_copyset_frees_what_was_discarded() {
    run(26, &["--quiet"]);
}

/// `damage-sent` and `damage-read-does-not-wait`
#[test]
fn damage_reaches_neither_a_peer_nor_a_reader_and_the_run_repeats_exactly() {
    let (traced, quiet) = (run(129, &[]), run(129, &["--quiet"]));
    assert!(traced.contains("FAULT BitRot"), "the seed has another plan now");
    assert!(traced.ends_with(&quiet), "{quiet}");
}
