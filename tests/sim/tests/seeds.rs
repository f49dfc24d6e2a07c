//! Seeds that have found a bug, and that a seed repeats exactly. Each test of a bug names its break
//! in `tests/broken-builds`.
#![cfg(target_arch = "x86_64")]

use std::process::Command;

const NEW_PLAN: &str = "the seed has another plan now, find a new one with make broken";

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
    run(157, &["--quiet"]);
}

/// `discards-keep-space`
#[test]
fn an_idle_copyset_frees_what_was_discarded() {
    run(570, &["--quiet"]);
}

/// `damage-sent`
#[test]
fn damage_reaches_no_peer() {
    assert!(run(103, &["--quiet"]).contains("fault.BitRot"), "{NEW_PLAN}");
}

/// `damage-read-does-not-wait`
#[test]
fn damage_reaches_no_reader() {
    assert!(run(10, &["--quiet"]).contains("fault.BitRot"), "{NEW_PLAN}");
}

/// `damage-in-block-and-checksum`
#[test]
fn a_block_is_repaired_with_its_checksum_and_the_run_repeats_exactly() {
    let (traced, quiet) = (run(119, &[]), run(119, &["--quiet"]));
    assert!(traced.contains("FAULT BitRot"), "{NEW_PLAN}");
    assert!(traced.ends_with(&quiet), "{quiet}");
}
