//! Logging: tracing events to stderr, filtered by `SPLINE_LOG` (or `RUST_LOG`), as text or as JSON
//! lines.
//!
//! Called once by each process. ERROR means that an operator must act.
//!
//! # Messages that repeat
//! Log each problem where it occurs, however often it occurs: the logger limits repetitions. It
//! writes the first four messages of a kind, then one a minute with `repeated=COUNT`, and one more
//! after a minute without any. Levels below INFO are not limited.
//!
//! Two messages are of one kind if they come from the same place in the source and concern the same
//! thing. So put the thing in a field of its own, not in the text: `volume`, `copyset`,
//! `chunkserver`, `peer`, `address`, `path` and others, see `NAMES` in `logs/message_kind.rs`. In
//! other fields, different numbers do not make a new kind, but different words do: another `error`
//! is another kind. In messages of libraries, numbers never make a new kind.
//!
//! The field `fault` marks failed requests, of which thousands may fail at once: the first is
//! written, then one a minute.
//! ```text
//! tracing::warn!(volume, fault, "request failed, add disk space or delete volumes");
//! ```

mod formatter;
mod message_kind;
mod repeats;

use crate::environment;
use anyhow::Context;
use formatter::{LimitedFormatter, Limiter};
use spline_atomic_file::links;
use std::fs::File;
use std::io::IsTerminal;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::SubscriberBuilder;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};

/// The default filter. The raft library logs every heartbeat at `info`, and the late messages of
/// every election at `warn`.
const DEFAULT: &str = "info,openraft=error";
/// Recent messages of this process.
static LIMITER: LazyLock<Arc<Limiter>> = LazyLock::new(Arc::default);

/// Sets up logging of this process. The filter is `SPLINE_LOG`, else `RUST_LOG`, else `info` with
/// `error` for the raft library; see [`completed`].
///
/// # Errors
/// If the filter does not parse, or logging is already set up.
pub fn init(process: &str, json: bool) -> anyhow::Result<()> {
    let (filter, strange) = filter(DEFAULT)?;
    let builder = builder(&filter).with_writer(std::io::stderr);
    let limiter = Arc::clone(&LIMITER);
    let result = if json {
        let builder = builder.json().flatten_event(true);
        builder
            .map_event_format(|format| LimitedFormatter::new(format, true, limiter))
            .finish()
            .with(filter)
            .try_init()
    } else {
        let builder = builder.with_ansi(std::io::stderr().is_terminal());
        builder
            .map_event_format(|format| LimitedFormatter::new(format, false, limiter))
            .finish()
            .with(filter)
            .try_init()
    };
    begin(process, result, &strange)
}

/// Like [`init`], but writes text to a file, and uses `default` if the environment has no filter.
/// For a process whose terminal is used for its own output.
///
/// # Errors
/// As [`init`], and if the file can not be opened.
pub fn init_to_file(process: &str, path: &Path, default: &str) -> anyhow::Result<()> {
    // The log of a metadata server repeats the audit log.
    let file = links::open(File::options().create(true).append(true).mode(0o600), path);
    let file = file.with_context(|| format!("can not open the log: path={}", path.display()))?;
    let (filter, strange) = filter(default)?;
    let builder = builder(&filter).with_ansi(false);
    let builder = builder
        .map_event_format(|format| LimitedFormatter::new(format, false, Arc::clone(&LIMITER)));
    let result = builder.with_writer(std::sync::Mutex::new(file)).finish().with(filter).try_init();
    LIMITER.allow_thread();
    begin(process, result, &strange)
}

/// A message that can not be written is dropped. The library would report that with `eprintln!`,
/// which panics if standard error is what fails, as on a full disk or when its reader has ended.
fn builder(filter: &Targets) -> SubscriberBuilder {
    // Messages above this level cost only a comparison.
    let most = filter.iter().map(|(_, level)| level).chain(filter.default_level()).max();
    tracing_subscriber::fmt()
        .log_internal_errors(false)
        .with_max_level(most.unwrap_or(LevelFilter::OFF))
}

/// The process is ready. From now on the logger may start a thread while it holds messages back.
pub(crate) fn serving() {
    LIMITER.allow_thread();
}

/// The process ends: report what was held back.
pub(crate) fn ending() {
    LIMITER.tell(Duration::ZERO);
}

/// The filter of the environment, and its parts that do not work as they were probably meant.
fn filter(default: &str) -> anyhow::Result<(Targets, Vec<String>)> {
    let written = environment::variable("SPLINE_LOG").or_else(|| environment::variable("RUST_LOG"));
    let written = written.map(|filter| filter.to_string_lossy().into_owned()).unwrap_or_default();
    let (filter, strange) = completed(&written, default);
    let filter = filter.parse::<Targets>();
    Ok((
        filter.map_err(|e| anyhow::anyhow!("log filter is refused, see SPLINE_LOG: {e}"))?,
        strange,
    ))
}

/// Completes a filter to what it probably means. A filter that only names parts of a program, such
/// as `RUST_LOG=myapp=debug` for another program, would turn everything else off, errors included.
/// So warnings are added to it. By the rules of filters, a single word that is not a level names a
/// part of the program. It may also be a misspelt level, so such words are returned too. The raft
/// library tells more than errors only if it is named, or at `debug`.
fn completed(written: &str, default: &str) -> (String, Vec<String>) {
    let (written, mut strange) = without_conditions(written);
    let mut parts: Vec<String> =
        written.split(',').map(part).filter(|part| !part.is_empty()).collect();
    if parts.is_empty() {
        return (default.to_owned(), strange);
    }
    let is_level = |part: &String| part.parse::<LevelFilter>().is_ok();
    let is_word = |part: &&String| !is_level(part) && !part.contains(['=', ':']);
    strange.extend(parts.iter().filter(is_word).cloned());
    if !parts.iter().any(is_level) {
        parts.insert(0, "warn".to_owned());
    }
    let is_usual =
        |part: &String| matches!(part.parse(), Ok(LevelFilter::WARN | LevelFilter::INFO));
    if parts.iter().any(is_usual) && !parts.iter().any(|part| part.starts_with("openraft")) {
        parts.push("openraft=error".to_owned());
    }
    (parts.join(","), strange)
}

/// Takes out the conditions on spans and fields, such as `[{volume=a}]`, and returns them too. A
/// process with such a filter must still start, and logs at least what was asked for.
fn without_conditions(written: &str) -> (String, Vec<String>) {
    let (mut rest, mut conditions) = (written.to_owned(), Vec::new());
    while let Some(start) = rest.find('[')
        && let Some(length) = rest[start..].find(']')
    {
        conditions.push(rest.drain(start..=start + length).collect());

        // What silences a few messages must not silence all others.
        let begin = rest[..start].rfind(',').map_or(0, |comma| comma + 1);
        let end = rest[start..].find(',').map_or(rest.len(), |comma| start + comma);
        let level = part(&rest[start..end]).parse::<LevelFilter>();
        if start < end && level.is_ok_and(|level| level < LevelFilter::INFO) {
            rest.drain(begin..end);
        }
    }
    (rest, conditions)
}

/// Normalises `LEVEL` or `TARGET=LEVEL`: removes blanks, and accepts `warning` as a level.
fn part(written: &str) -> String {
    let (target, level) = written.rsplit_once('=').unwrap_or(("", written));
    let level = match level.trim() {
        level if level.eq_ignore_ascii_case("warning") => "warn",
        level => level,
    };
    if target.is_empty() { level.to_owned() } else { format!("{}={level}", target.trim()) }
}

fn begin(
    process: &str,
    result: Result<(), TryInitError>,
    strange: &[String],
) -> anyhow::Result<()> {
    result.map_err(|e| anyhow::anyhow!("logging is already set up: {e}"))?;
    // The default hook still prints to stderr, in case nobody reads the log.
    let standard = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        tracing::error!("panic, this is a defect: {panic}");
        standard(panic);
    }));
    tracing::info!(process, version = crate::VERSION, pid = std::process::id(), "started");
    for word in strange {
        if word.starts_with('[') {
            tracing::warn!(
                condition = word,
                "SPLINE_LOG or RUST_LOG has a condition, which is left out; write TARGET=LEVEL"
            );
            continue;
        }
        tracing::warn!(
            word,
            "SPLINE_LOG or RUST_LOG contains a word that is not a level, so it is taken for a \
             part of the program; levels are error, warn, info, debug and trace"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_filter_switches_warnings_off_unless_it_says_so() {
        for (written, meant) in [
            ("", "info,openraft=error"),
            (" ", "info,openraft=error"),
            ("debug", "debug"),
            ("info ", "info,openraft=error"),
            ("warning", "warn,openraft=error"),
            ("Warning, openraft = WARNING", "warn,openraft=warn"),
            ("myapp=debug", "warn,myapp=debug,openraft=error"),
            ("error,myapp=debug", "error,myapp=debug"),
            ("myapp=debug,off", "myapp=debug,off"),
        ] {
            assert_eq!(completed(written, DEFAULT), (meant.to_owned(), Vec::new()), "{written:?}");
            meant.parse::<Targets>().expect(meant);
        }
    }

    #[test]
    fn a_condition_is_left_out_and_told() {
        let (filter, told) = completed("spline_gateway[{volume=a,op=b}]=debug", DEFAULT);
        assert_eq!(filter, "warn,spline_gateway=debug,openraft=error");
        assert_eq!(told, ["[{volume=a,op=b}]"]);
        assert_eq!(completed("info,[{volume=a}]=off", DEFAULT).0, "info,openraft=error");
    }

    #[test]
    fn a_word_that_is_no_level_is_told() {
        let told = |written| completed(written, DEFAULT);
        assert_eq!(
            told("verbose"),
            ("warn,verbose,openraft=error".to_owned(), vec!["verbose".to_owned()])
        );
        assert_eq!(
            told("info,verbose"),
            ("info,verbose,openraft=error".to_owned(), vec!["verbose".to_owned()])
        );
        assert_eq!(told("spline_gateway::link").1, Vec::<String>::new());
    }
}
