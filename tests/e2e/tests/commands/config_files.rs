//! Config files as people write them: all processes read them in the same way, and refuse errors
//! before they do anything else.

use anyhow::ensure;
use spline_harness::{Tool, binaries, tempdir};
use std::ffi::OsString;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

/// A directory, and an address at which nothing listens. A process that starts by mistake reaches
/// no other one.
struct Sandbox {
    dir: tempfile::TempDir,
    silent: TcpListener,
}

impl Sandbox {
    fn new() -> anyhow::Result<Self> {
        Ok(Self { dir: tempdir()?, silent: TcpListener::bind("127.0.0.1:0")? })
    }

    fn path(&self) -> &Path {
        self.dir.path()
    }

    /// The program, with a config file that contains `line`, and with the flags `more`.
    fn process(&self, name: &str, line: &str, more: &[&str]) -> anyhow::Result<Tool> {
        let key = |line: &str| line.split(' ').next().map(str::to_owned);
        let mds = format!("mds = [\"{}\"]", self.silent.local_addr()?);
        let settings: &[&str] = match name {
            "spline-mds" => &["data_dir = \"data\"", "listen = \"127.0.0.1:0\""],
            "spline-chunkserver" => &["data_dir = \"data\"", "listen = \"127.0.0.1:0\"", &mds],
            "spline-gateway" => {
                &["link_socket = \"g.sock\"", "admin_listen = \"\"", "metrics_listen = \"\"", &mds]
            }
            "spline-nvme" => &["gateway_socket = \"g.sock\"", &mds],
            _ => &[
                "gateway_socket = \"g.sock\"",
                "runtime_dir = \"run\"",
                "export = [{ volume = \"a\", listen_unix = \"a.sock\" }]",
            ],
        };

        let settings = settings.iter().filter(|setting| key(setting) != key(line));
        let text: String = settings.chain([&line]).map(|line| format!("{line}\n")).collect();
        let config = self.path().join("config.toml");
        std::fs::write(&config, text)?;

        let mut home = OsString::from("HOME=");
        home.push(self.path());
        // A process that starts by mistake is ended soon, and fails the test.
        let tool = Tool::new("env").args([
            home,
            "timeout".into(),
            "20".into(),
            binaries::find(name)?.into(),
        ]);
        Ok(tool.args([Path::new("--config"), &config]).args(more).within(self.path()))
    }
}

#[test]
fn wrong_values_are_refused_before_anything_happens() -> anyhow::Result<()> {
    let long = "z".repeat(256);
    let (zone, id) = (format!("zone = \"{long}\""), format!("id = \"{long}\""));

    for (name, line, key, remedy) in [
        ("spline-nvme", "advertise = \"0.0.0.0:4420\"", "advertise", "name one of this host"),
        ("spline-nvme", "listen = \"127.0.0.1:0\"", "advertise", "with its port"),
        ("spline-chunkserver", "capacity = \"lots\"", "capacity", "such as 10G"),
        ("spline-chunkserver", "listen = \"localhost:0\"", "listen", "IP:PORT"),
        ("spline-chunkserver", "mds = [\"127.0.0.1:0\"]", "mds", "HOST:PORT"),
        ("spline-chunkserver", "metrics_listen = \"0\"", "metrics_listen", "IP:PORT"),
        ("spline-chunkserver", "log_segment = \"1M\"", "log_segment", "allowed="),
        ("spline-chunkserver", "capacity = 2", "capacity", "allowed="),
        ("spline-chunkserver", "checkpoint_log = 0", "checkpoint_log", "allowed="),
        ("spline-chunkserver", "snapshot_rate = 100", "snapshot_rate", "allowed="),
        ("spline-chunkserver", "spare_chunks = 4000000000", "spare_chunks", "allowed="),
        ("spline-chunkserver", "election_max_ms = 500", "election_max_ms", "grow in this order"),
        ("spline-chunkserver", &zone, "zone", "at most 255"),
        ("spline-mds", "lease = \"soon\"", "lease", "such as 300ms"),
        ("spline-mds", "copysets = 30000", "copysets", "from 0 to"),
        ("spline-mds", "listen = \"localhost:0\"", "listen", "IP:PORT"),
        ("spline-mds", "initial_chunkservers = 30000", "initial_chunkservers", "from 0 to"),
        ("spline-mds", "scatter_width = 1", "scatter_width", "from 2 to"),
        ("spline-gateway", "drain_limit = \"10M\"", "drain_limit", "such as 300ms"),
        ("spline-gateway", "threads = 9", "threads", "allowed=0..=8"),
        ("spline-gateway", "session_grace = 500", "session_grace", "500ms"),
        ("spline-gateway", "inflight_bytes = \"lots\"", "inflight_bytes", "such as 10G"),
        ("spline-gateway", "mds = [\"http://127.0.0.1:0\"]", "mds", "HOST:PORT"),
        ("spline-gateway", &id, "id", "limit=255"),
        ("spline-gateway", "file_roots = [\"~nobody/images\"]", "file_roots", "whole path"),
        ("spline-nebd", "runtime_dir = \"~nobody/run\"", "runtime_dir", "whole path"),
        ("spline-nebd", "user = \"no-such-user\"", "user", "leave user out"),
        ("spline-nebd", "metrics_listen = \"127.0.0.1\"", "metrics_listen", "IP:PORT"),
        (
            "spline-nebd",
            "export = [{ volume = \"a\", listen_unix = \"a.sock\", handshake_seconds = 0 }]",
            "handshake_seconds",
            "1 to 3600",
        ),
        ("spline-mds", "no_such_key = 1", "no_such_key", "expected"),
        ("spline-gateway", "no_such_key = 1", "no_such_key", "expected"),
        ("spline-chunkserver", "no_such_key = 1", "no_such_key", "expected"),
        ("spline-nebd", "no_such_key = 1", "no_such_key", "expected"),
    ] {
        let sandbox = Sandbox::new()?;
        for more in [&["--print-config"][..], &[]] {
            let said = sandbox.process(name, line, more)?.fails()?;
            for word in [key, remedy, "config.toml"] {
                ensure!(said.contains(word), "{name} {line} {more:?}, not {word:?}: {said}");
            }
            ensure!(
                said.trim_end().lines().count() == 1,
                "{name} {line} {more:?}, not one sentence: {said}"
            );
            let left = std::fs::read_dir(sandbox.path())?.count();
            ensure!(left == 1, "{name} has made files although it was to refuse: {line}");
        }
    }
    Ok(())
}

#[test]
fn a_start_that_fails_is_one_line_for_people() -> anyhow::Result<()> {
    let sandbox = Sandbox::new()?;
    let taken = sandbox.silent.local_addr()?.to_string();

    for (name, flags) in [
        ("spline-mds", "--data-dir data --listen 127.0.0.1:0".to_owned()),
        ("spline-chunkserver", format!("--data-dir data --listen 127.0.0.1:0 --mds {taken}")),
        ("spline-gateway", format!("--link-socket g.sock --admin-listen= --mds {taken}")),
        (
            "spline-nebd",
            "--gateway-socket g.sock --runtime-dir run --volume a --listen-unix a.sock".to_owned(),
        ),
    ] {
        for (mistake, named) in [
            (
                "--metrics-listen 127.0.0.1:0 --config /nowhere/spline.toml".to_owned(),
                "/nowhere/spline.toml",
            ),
            (format!("--metrics-listen {taken}"), &taken),
        ] {
            let mut command = Command::new("timeout");
            command
                .arg("20")
                .arg(binaries::find(name)?)
                .args(flags.split(' '))
                .args(mistake.split(' '));
            let ended = command.env("RUST_BACKTRACE", "1").current_dir(sandbox.path()).output()?;
            let said = String::from_utf8(ended.stderr)?;
            ensure!(ended.status.code() == Some(1), "{name} {mistake}: {}: {said}", ended.status);
            let sentences: Vec<&str> =
                said.lines().filter(|line| !line.contains(" INFO ")).collect();
            ensure!(
                sentences.len() == 1 && sentences[0].contains(named),
                "{name} {mistake}: {said}"
            );
        }
    }
    Ok(())
}

#[test]
fn every_process_reads_the_same_spellings() -> anyhow::Result<()> {
    let sandbox = Sandbox::new()?;
    let prints = |name: &str, line: &str, wanted: &str| {
        let printed = sandbox.process(name, line, &["--print-config"])?.run()?;
        ensure!(
            printed.lines().any(|line| line == wanted),
            "{name} {line:?}, not {wanted:?}: {printed}"
        );
        anyhow::Ok(())
    };

    for minutes in ["2m", "2min", "2 minutes", "120s", "0h2m"] {
        prints(
            "spline-mds",
            &format!("rebuild_after = \"{minutes}\""),
            "rebuild_after = \"120s\"",
        )?;
        prints(
            "spline-gateway",
            &format!("session_grace = \"{minutes}\""),
            "session_grace = \"120s\"",
        )?;
        let export = format!(
            "export = [{{ volume = \"a\", listen_unix = \"a.sock\", stuck_seconds = \"{minutes}\" \
             }}]"
        );
        prints("spline-nebd", &export, "stuck_seconds = 120")?;
    }

    for size in ["1G", "1Gi", "1GB", "1 GiB", "1024M", "1073741824"] {
        prints(
            "spline-gateway",
            &format!("inflight_bytes = \"{size}\""),
            "inflight_bytes = \"1GiB\"",
        )?;
        prints("spline-chunkserver", &format!("capacity = \"{size}\""), "capacity = \"1GiB\"")?;
    }
    Ok(())
}

#[test]
fn a_worker_starts_with_the_rate_flag_of_an_earlier_release() -> anyhow::Result<()> {
    let run = |rate: &str| {
        let flags = ["--print-config", "--task-rate", rate];
        anyhow::Ok(Command::new(binaries::find("spline-worker")?).args(flags).output()?)
    };
    let ended = run("100Mb")?;
    ensure!(String::from_utf8_lossy(&ended.stdout).contains("task_rate = \"100MiB\""), "{ended:?}");
    ensure!(String::from_utf8_lossy(&ended.stderr).contains("not bits"), "{ended:?}");
    ensure!(run("100Mbit")?.status.code() == Some(2));
    Ok(())
}

#[test]
fn paths_are_read_by_one_rule() -> anyhow::Result<()> {
    let sandbox = Sandbox::new()?;
    let here = sandbox.path().canonicalize()?;
    for (name, key) in [
        ("spline-mds", "data_dir"),
        ("spline-chunkserver", "data_dir"),
        ("spline-gateway", "link_socket"),
        ("spline-nebd", "gateway_socket"),
    ] {
        for (written, meant) in
            [("~/a b", sandbox.path().join("a b")), ("./x", here.join("x")), ("/x", "/x".into())]
        {
            let line = format!("{key} = \"{written}\"");
            let printed = sandbox.process(name, &line, &["--print-config"])?.run()?;
            let wanted = format!("{key} = \"{}\"", meant.display());
            ensure!(printed.contains(&wanted), "{name}, not {wanted}: {printed}");
        }
    }
    Ok(())
}
