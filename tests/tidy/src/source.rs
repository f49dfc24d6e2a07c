//! Checks the content and the names of source files.

use std::path::{Path, PathBuf};

/// Most lines of a file. Aim for at most 300.
pub const LINES_MAX: usize = 800;
/// Most columns of a comment. rustfmt limits those of code.
const COLUMNS_MAX: usize = 100;

/// Words that code must not contain. Each is written in two parts, so that this file passes the
/// check.
const BANNED: &[(&str, &str)] = &[
    (concat!("to", "do!("), "finish it or leave it out"),
    (concat!("unimple", "mented!("), "finish it or leave it out"),
    (concat!("db", "g!("), "use tracing"),
    (concat!("#[ign", "ore"), "a test that does not run is no test"),
    (concat!("FIX", "ME"), "fix it"),
    (concat!("TO", "DO"), "do it, or say in the report what is left out"),
    (concat!("X", "XX"), "say what is meant"),
    (concat!("mod ut", "ils"), "name what it is"),
    (concat!("mod com", "mon"), "name what it is"),
    (concat!("mod hel", "pers"), "name what it is"),
    (concat!("mod mi", "sc"), "name what it is"),
    (concat!("allow(dead", "_code)"), "delete what nobody calls"),
];

/// Parts of the paths in which generated types of the control plane may be used.
const GENERATED_TYPES: &[&str] = &[
    "proto/rpc/",
    "/service.rs",
    "/service/",
    "cluster/client/src/flatten.rs",
    "cluster/client/src/transport",
    "cluster/client/src/wait_report.rs",
    "fs/client/src/locator.rs",
    "cluster/chunkserver/src/control/disk_activity.rs",
    "cluster/chunkserver/src/control/heartbeat/transport.rs",
    "cluster/chunkserver/src/control/recovery/transport.rs",
    "cluster/mds/src/node/peer_client.rs",
    "cluster/mds/src/ops/hosts/key_client.rs",
    // Its file holds the messages.
    "cluster/mds/src/history.rs",
    // It relays the messages of two sites' metadata servers.
    "cluster/worker/src/mirrors",
    // Tests that act as the other side of the control plane.
    "cluster/chunkserver/tests/",
    "tests/fault/tests/files/system/mount_role.rs",
    "cluster/mds/tests/",
    "tests/bench/src/large_cluster/chunkservers.rs",
    "tests/bench/src/opener.rs",
    "tests/fault/tests/metadata/metadata_servers.rs",
    "tests/fault/tests/security/",
    "cli/src/gateway_admin.rs",
    "cluster/admin/src/",
    "tests/tidy/",
];
const GENERATED: &[&str] =
    &["spline_rpc::mds", "spline_rpc::gateway", "spline_rpc::agent", "spline_rpc::{"];

/// Names that the chunk store must not use, because it knows neither consensus nor network.
const NOT_IN_STORE: &[&str] =
    &["spline_raft", "spline_wire", "spline_rpc", "openraft", "tonic", "std::net", "tokio::net"];
const STORE: &str = "cluster/chunkserver/src/store";

/// The code that runs in `tests/sim`, which takes the place of the C library.
const SIMULATED: &[&str] = &[
    "cluster/",
    "fs/client/",
    "fs/server/",
    "gateway/src/engine/cluster",
    "gateway/src/gateway/in_process",
    "gateway/src/mover",
    "gateway/src/service/heartbeat",
    "gateway/src/session/registry",
    "gateway/src/session/repeater",
    "lib/atomic-file/",
    "lib/process/src/clock",
    "proto/rpc/",
    "proto/trust/",
    "proto/types/",
    "proto/wire/",
];
/// What reads a clock or random numbers, or calls the kernel, without that library.
const PAST_THE_SIMULATION: &[&str] = &["rustix", "rdtsc", "rdrand", "asm!", "quanta::"];
/// Parts of the paths that the simulation does not reach, or where it is refused as by a kernel.
const NOT_SIMULATED: &[&str] = &[
    "cluster/agent/",
    "cluster/nvme/",
    "/tests",
    "cluster/disk/src/uring_engine.rs",
    "proto/trust/src/acceptor.rs",
    "proto/trust/src/private_files.rs",
    "proto/trust/src/socket_owner.rs",
];

/// What only works as root, or starts a guest or Ceph. Continuous integration runs as root, and
/// would not notice it in `make test-all`.
const NEEDS_SYSTEM: &[&str] =
    &["SmallDisk::", "Namespace::", "Ceph::start", "Machine::new", "losetup"];
/// The tests with real processes.
const SUITES: &[&str] =
    &["tests/conformance/tests/", "tests/e2e/tests/", "tests/fault/tests/", "tests/smoke/tests/"];

/// Returns complaints about one file. `path` is relative to the repository.
pub fn check(path: &str, text: &str) -> Vec<String> {
    let mut complaints = Vec::new();
    let mut complain = |what: String| complaints.push(format!("{path}: {what}"));
    let name = path.rsplit('/').next().unwrap_or(path);
    let lines = text.lines().count();

    if lines > LINES_MAX {
        complain(format!("too long, split it: lines={lines} limit={LINES_MAX}"));
    }
    if name == "mod.rs" {
        complain("a module is foo.rs and foo/part.rs".into());
    }
    // The name of a test module is enough. Every other file must say what it contains.
    if name != "tests.rs" && !text.starts_with("//! ") {
        complain("no module documentation in the first line".into());
    }

    let is_wide = |line: &str| line.chars().count() > COLUMNS_MAX;
    if let Some(at) = text.lines().position(|it| it.trim_start().starts_with("//") && is_wide(it)) {
        complain(format!("line {}: comment has more than {COLUMNS_MAX} columns", at + 1));
    }
    for (word, instead) in BANNED {
        if let Some(at) = text.lines().position(|line| line.contains(word)) {
            complain(format!("line {}: {word} is banned: {instead}", at + 1));
        }
    }

    if !GENERATED_TYPES.iter().any(|place| path.contains(place)) {
        for word in GENERATED.iter().filter(|word| text.contains(**word)) {
            complain(format!(
                "names generated types, which stop at service.rs and transport: {word}"
            ));
        }
    }

    let is_system = path.contains("/system/") || path.contains("/soak/");
    if !is_system && SUITES.iter().any(|suite| path.starts_with(suite)) {
        let ordinary = text.split("\nmod system {").next().unwrap_or(text);
        for word in NEEDS_SYSTEM.iter().filter(|word| ordinary.contains(**word)) {
            complain(format!(
                "`make test-all` runs without root, move this to a module named system: {word}"
            ));
        }
    }
    if SIMULATED.iter().any(|place| path.starts_with(place))
        && !NOT_SIMULATED.iter().any(|place| path.contains(place))
    {
        let product = text.split("\nmod tests {").next().unwrap_or(text);
        for word in PAST_THE_SIMULATION.iter().filter(|word| product.contains(**word)) {
            complain(format!("the simulation would not see this, use std, tokio or nix: {word}"));
        }
    }
    if path.starts_with(STORE) {
        for word in NOT_IN_STORE.iter().filter(|word| text.contains(**word)) {
            complain(format!("the disk knows neither consensus nor network: {word}"));
        }
    }
    complaints
}

/// All Rust files below `root`, relative to it, without build output and hidden directories.
///
/// # Errors
/// If a directory can not be read.
pub fn rust_files(root: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut left = vec![root.to_owned()];
    while let Some(dir) = left.pop() {
        for entry in std::fs::read_dir(dir)? {
            let (path, name) = entry.map(|entry| (entry.path(), entry.file_name()))?;
            let name = name.to_string_lossy();
            if path.is_dir() && name != "target" && !name.starts_with('.') {
                left.push(path);
            } else if name.ends_with(".rs") {
                files.push(path.strip_prefix(root).unwrap_or(&path).to_owned());
            }
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_good_file_is_good() {
        assert_eq!(check("wire/src/frame.rs", "//! Frames.\n\nfn f() {}\n"), Vec::<String>::new());
        assert_eq!(check("wire/src/frame/tests.rs", "use super::*;\n"), Vec::<String>::new());
        assert_eq!(
            check("cluster/mds/src/service.rs", "//! S.\nuse spline_rpc::mds as pb;\n"),
            Vec::<String>::new()
        );
    }

    #[test]
    fn each_rule_is_enforced() {
        let long = format!("//! Long.\n{}", "\n".repeat(LINES_MAX));
        for (path, text) in [
            ("a/src/long.rs", long.as_str()),
            ("a/src/wide.rs", &format!("//! {}", "a".repeat(COLUMNS_MAX - 3))),
            ("a/src/b/mod.rs", "//! M.\n"),
            ("a/src/b.rs", "fn f() {}\n"),
            ("a/src/b.rs", "//! B.\nuse spline_rpc::mds as pb;\n"),
            ("tests/fault/tests/disks/a.rs", "//! A.\nfn f() { Ceph::start(1); }\nmod system {}\n"),
            ("cluster/raft/src/a.rs", "//! A.\nuse rustix::time::clock_gettime;\n"),
            ("cluster/chunkserver/src/store/pool.rs", "//! P.\nuse spline_raft::Group;\n"),
        ] {
            assert_eq!(check(path, text).len(), 1, "{path}");
        }
        for (word, _) in BANNED {
            assert_eq!(check("a/src/b.rs", &format!("//! B.\n{word}\n")).len(), 1, "{word}");
        }
    }

    #[test]
    fn files_are_found() {
        let files = rust_files(&crate::graph::root()).expect("reads");
        assert!(files.iter().any(|file| file.ends_with("tests/tidy/src/source.rs")), "{files:?}");
        assert!(!files.iter().any(|file| file.starts_with("target")));
    }
}
