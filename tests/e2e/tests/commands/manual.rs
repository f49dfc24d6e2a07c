//! The reference pages under docs/ agree with the programs: every setting with its default and
//! flag, every metric with its type.

use anyhow::{Context, ensure};
use spline_harness::{Dev, binaries, metrics, tempdir, tool};
use spline_tidy::{graph, source};
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use toml::Table;

/// Whether this could name a setting or a metric.
fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_lowercase() || c == '_')
}

/// A row of a table that begins with the name of a setting or a metric.
pub(crate) struct Row {
    /// The heading above the table.
    pub(crate) section: String,
    pub(crate) name: String,
    /// The other cells.
    pub(crate) cells: Vec<String>,
}

/// The rows of all tables in a page of docs/.
pub(crate) fn rows(page: &str) -> anyhow::Result<Vec<Row>> {
    let text = std::fs::read_to_string(graph::root().join("docs").join(page))?;
    let (mut section, mut rows) = (String::new(), Vec::new());
    for line in text.lines() {
        if let Some(title) = line.strip_prefix('#') {
            title.trim_start_matches(['#', ' ']).clone_into(&mut section);
        }
        let Some((name, rest)) = line.strip_prefix("| `").and_then(|row| row.split_once("` |"))
        else {
            continue;
        };
        if is_name(name) {
            let cells = rest.split('|').map(|cell| cell.trim().to_owned()).collect();
            rows.push(Row { section: section.clone(), name: name.to_owned(), cells });
        }
    }
    Ok(rows)
}

/// What `--print-config` of a program prints for a config file.
fn printed(program: &str, config: &str) -> anyhow::Result<Table> {
    let dir = tempdir()?;
    let path = dir.path().join("config.toml");
    std::fs::write(&path, config)?;
    let mut command = Command::new(binaries::find(program)?);
    Ok(toml::from_str(&tool::run(command.arg("--print-config").arg("--config").arg(path))?)?)
}

#[test]
fn every_setting_is_described_with_its_default_and_flag() -> anyhow::Result<()> {
    let rows = rows("reference/configuration.md")?;
    // Keys without a default are printed only if they are set.
    let export = "[[export]]\n\
                  volume = \"a\"\n\
                  listen_unix = \"/a\"\n\
                  vhost_socket = \"/b\"\n\
                  vhost_threads = 1\n";
    for (section, program, config) in [
        ("spline-nebd", "spline-nebd", "user = \"root\"\n"),
        ("[[export]] of spline-nebd", "spline-nebd", export),
        ("spline-gateway", "spline-gateway", ""),
        (
            "[[limit]] of spline-gateway",
            "spline-gateway",
            "[[limit]]\nvolume = \"file:/a\"\niops = 500\n",
        ),
        ("[[ceph]] of spline-gateway", "spline-gateway", "[[ceph]]\n"),
        (
            "[[shared_files]] of spline-gateway",
            "spline-gateway",
            "[[shared_files]]\npath = \"/a\"\nrecords = \"/b\"\n",
        ),
        ("spline-chunkserver", "spline-chunkserver", ""),
        ("spline-mds", "spline-mds", ""),
        ("spline-worker", "spline-worker", ""),
        ("spline-fileserver", "spline-fileserver", "worker_config = \"/a\"\n"),
        ("spline-api", "spline-api", ""),
        ("spline-nvme", "spline-nvme", ""),
        ("spline-agent", "spline-agent", ""),
    ] {
        let section_of = |table: &Table| {
            ["export", "limit", "ceph", "shared_files"]
                .iter()
                .find_map(|name| table.get(*name)?.get(0).cloned())
        };
        let keys = |table: Table| match section_of(&table) {
            Some(section) => section.as_table().cloned().unwrap_or_default(),
            None => table,
        };
        let (printed, set) = (keys(printed(program, config)?), keys(toml::from_str(config)?));
        let help = tool::run(Command::new(binaries::find(program)?).arg("--help"))?;
        let flags: BTreeSet<&str> =
            help.split_whitespace().filter(|word| word.starts_with("--")).collect();
        let rows = rows.iter().filter(|row| row.section == section);
        let described: BTreeMap<&str, &[String]> =
            rows.map(|row| (row.name.as_str(), &*row.cells)).collect();
        for key in printed.keys() {
            ensure!(
                described.contains_key(key.as_str()),
                "docs/reference/configuration.md lacks {key} under {section}"
            );
        }
        for (key, cells) in described {
            let value = printed
                .get(key)
                .with_context(|| format!("{program} has no such setting: {key}"))?;
            let [flag, default, ..] = cells else { anyhow::bail!("{key} has too few cells") };
            if let Some(flag) = flag.split('`').nth(1) {
                ensure!(flags.contains(flag), "{program} has no flag {flag}");
            }
            if set.contains_key(key) {
                continue;
            }
            let wanted: Table = toml::from_str(&format!("default = {}", default.trim_matches('`')))
                .with_context(|| {
                    format!("{section}: default of {key} is not written as in a file")
                })?;
            ensure!(
                wanted["default"] == *value,
                "{section}: {key} is {value} by default, not {default}"
            );
        }
    }
    Ok(())
}

/// The names of all metrics, as the source registers them: without the endings that stand for type
/// and unit. Metrics that count by fault or outcome are not served before the first event, so a
/// running process does not show all of them.
fn registered() -> anyhow::Result<BTreeSet<String>> {
    let (root, mut names) = (graph::root(), BTreeSet::new());
    // A metric is registered with its name, then a help text.
    let is_sentence = |text: &str| text.contains(' ') || text.starts_with(char::is_uppercase);
    for file in source::rust_files(&root)? {
        let text = std::fs::read_to_string(root.join(&file))?;
        let path = file.to_string_lossy();
        let Some((owner, _)) = path.split_once("/src/") else { continue };
        let code = text.split("#[cfg(test)]").next().unwrap_or_default();
        if path.starts_with("tests/") || !code.contains("prometheus_client::registry::") {
            continue;
        }
        let texts: Vec<&str> = code.split('"').chain([""]).collect();
        for found in texts.windows(3) {
            let has_help = found[1].starts_with(", help,")
                || (found[1].trim() == "," && is_sentence(found[2]));
            if is_name(found[0]) && has_help {
                let owner = owner.replace("fs/server", "fileserver");
                let owner = owner.rsplit('/').next().unwrap_or_default();
                let is_whole = found[0].starts_with("spline_");
                let prefix = if is_whole { String::new() } else { format!("spline_{owner}_") };
                names.insert(prefix + found[0]);
            }
        }
    }
    Ok(names)
}

#[test]
fn every_metric_is_described() -> anyhow::Result<()> {
    let rows = rows("reference/metrics.md")?;
    let described: BTreeSet<&str> = rows
        .iter()
        .map(|row| row.name.as_str())
        .filter(|name| name.starts_with("spline_"))
        .collect();
    let registered = registered()?;
    let is_of = |name: &str, registered: &str| {
        let rest = name.strip_prefix(registered).map(|rest| rest.trim_end_matches("_total"));
        matches!(rest, Some("" | "_seconds" | "_bytes"))
    };
    for metric in &registered {
        ensure!(
            described.iter().any(|name| is_of(name, metric)),
            "docs/reference/metrics.md lacks {metric}"
        );
    }
    for name in described {
        ensure!(registered.iter().any(|metric| is_of(name, metric)), "there is no metric {name}");
    }
    Ok(())
}

#[test]
fn metrics_are_described_as_they_are_served() -> anyhow::Result<()> {
    let rows = rows("reference/metrics.md")?;
    let described: BTreeMap<&str, &str> = rows
        .iter()
        .filter_map(|row| Some((row.name.as_str(), row.cells.first()?.as_str())))
        .collect();
    let dir = tempdir()?;
    let dev = Dev::start(dir.path())?;
    dev.spline(&["volume", "create", "disk1", "64M"])?;
    let exported = dev.spline(&["nbd", "export", "disk1", "--metrics-listen", "127.0.0.1:0"])?;
    let facts: serde_json::Value = serde_json::from_str(&dev.said)?;
    let pages = facts["metrics"]
        .as_array()
        .context("no metrics pages")?
        .iter()
        .chain([&exported["metrics"]]);
    let mut seen = 0;
    for page in pages {
        let page = page.as_str().context("no address")?.trim_start_matches("http://");
        for line in metrics::page(page.trim_end_matches("/metrics").parse()?)?.lines() {
            let Some((name, kind)) =
                line.strip_prefix("# TYPE ").and_then(|line| line.split_once(' '))
            else {
                continue;
            };
            let name = if kind == "counter" { format!("{name}_total") } else { name.to_owned() };
            let said = described.get(name.as_str());
            ensure!(
                said == Some(&kind),
                "docs/reference/metrics.md says {said:?} of {name}, which is a {kind}"
            );
            seen += 1;
        }
    }
    dev.spline(&["nbd", "rm", "disk1"])?;
    ensure!(seen > 100, "too few metrics are served: {seen}");
    Ok(())
}
