//! Quotas refuse whatever would exceed them, and labels select volumes and snapshots.

use serde_json::json;
use spline_fault::backup_fixture::MIB;
use spline_fault::shell::Shell;

#[test]
fn quotas_hold_and_labels_select() -> anyhow::Result<()> {
    let sh = Shell::with_trash("")?;
    sh.lines(
        "spline volume create a/1 4M --label env=prod,team=a; spline volume create b/1 8M
         spline quota set a/ --size 10M --volumes 2; spline snapshot create b/1@s --label ok=yes
         truncate -s 8M image",
    )?;

    let before = sh.json("volume ls")?;
    for line in [
        "volume create a/2 7M",
        "volume resize a/1 11M",
        "volume rename b/1 a/2",
        "clone b/1@s a/2",
        "volume load image a/2",
    ] {
        sh.refuses(line, 1, "the quota of a/ has 6 MiB of 10 MiB left")?;
    }
    sh.refuses("quota set a/* --size 1G", 1, "plain beginning")?;
    assert_eq!(sh.json("volume ls")?, before);

    sh.lines("spline volume create a/2 6M --label env=test; spline volume rename a/2 a/3")?;
    sh.refuses("volume create a/4 1M", 1, "allows no more volumes")?;
    sh.lines("spline volume rm a/3 --yes; spline volume create a/4 1M")?;
    sh.refuses("trash restore a/3", 1, "allows no more volumes")?;
    let quota = sh.json("quota set a/ --volumes none")?;
    assert_eq!(
        (&quota["promised_bytes"], &quota["max_bytes"]),
        (&json!(5 * MIB), &json!(10 * MIB))
    );
    sh.lines("spline quota rm a/; spline trash restore a/3; spline volume label a/1 team- x=")?;

    for (selectors, names) in [
        ("env", "a/1 a/3"),
        ("env=prod", "a/1"),
        ("env!=prod,env", "a/3"),
        ("!env", "a/4 b/1"),
        ("team", ""),
    ] {
        assert_eq!(sh.names(&format!("volume ls --label {selectors}"))?, names, "{selectors}");
    }
    sh.lines("spline snapshot create b/1@t; spline snapshot label b/1@t ok=no")?;
    assert_eq!(sh.names("snapshot ls --label ok=yes")?, "s");
    sh.refuses("volume label a/1 env", 2, "KEY=VALUE")
}
