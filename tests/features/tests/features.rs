//! This package stands for the features of the whole workspace: see its `Cargo.toml`.

use std::collections::BTreeSet;
use std::process::Command;

/// Each package of a selection, with its features.
fn packages(selection: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--prefix=none", "--format={p} {f}"])
        .args(selection)
        .output()
        .expect("runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().map(|line| line.trim_end_matches("(*)").trim_end().to_owned()).collect()
}

#[test]
fn the_demo_and_all_tests_share_one_build() {
    let own = packages(&["--package=spline-features"]);
    let of_workspace = packages(&["--workspace", "--exclude=spline-csi"]);
    assert!(own.iter().any(|package| package.starts_with("tokio v")), "{own:?}");

    let differing = Vec::from_iter(own.difference(&of_workspace));
    assert!(
        differing.is_empty(),
        "these lack features; add the package that asks for them to tests/features: {differing:#?}"
    );
}
