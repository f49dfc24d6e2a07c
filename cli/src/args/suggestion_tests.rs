//! The commands that the help and the messages name exist.

use super::*;
use clap::CommandFactory;
use clap::error::ErrorKind;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Where messages for users are written.
const PRODUCT: [&str; 9] =
    ["api", "cli", "cluster", "fs", "gateway", "integrations", "lib", "nebd", "proto"];
/// Words that follow the name of the program or of a command in a sentence.
const PROSE: [&str; 14] =
    ["a", "and", "as", "for", "has", "in", "is", "it", "may", "of", "on", "or", "to", "with"];

/// Texts from which keys are derived.
const KEY_PURPOSES: [&str; 3] = ["spline catalogue", "spline tier", "spline volume key"];

#[test]
fn the_overview_has_each_command_and_fits_on_a_screen() {
    let groups =
        overview::TEXT.lines().filter_map(|line| line.strip_prefix("  ")?.split_once(":  "));
    let listed = BTreeSet::from_iter(groups.flat_map(|(_, names)| names.trim().split(", ")));
    let all = Cli::command();
    let shown = all.get_subcommands().filter(|it| !it.is_hide_set()).map(clap::Command::get_name);
    assert_eq!(listed, shown.collect());

    assert!(overview::TEXT.lines().count() < 24);
    assert!(overview::TEXT.lines().all(|line| line.len() <= 80));
}

#[test]
fn each_command_that_a_message_suggests_exists_with_its_flags() {
    let (root, mut texts) = (Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), Vec::new());
    PRODUCT.iter().for_each(|dir| add_sources(&root.join(dir), &mut texts));

    let lines = BTreeSet::from_iter(texts.iter().flat_map(|text| suggestions(text)));
    let is_wrong = |line: &&String| !KEY_PURPOSES.contains(&line.as_str()) && is_refused(line);
    let refused = Vec::from_iter(lines.iter().filter(is_wrong));
    assert!(lines.len() > 200 && refused.is_empty(), "{} {refused:#?}", lines.len());
}

#[test]
fn a_wrong_suggestion_is_noticed() {
    let text = r#"bail!("see spline disk list; else spline export \
                         start {name} --vhost --forced, or `spline host evacuate`")"#;
    let refused = suggestions(text).into_iter().filter(|line| is_refused(line));
    assert_eq!(Vec::from_iter(refused), ["spline export start --forced", "spline host evacuate"]);
}

fn add_sources(dir: &Path, texts: &mut Vec<String>) {
    for path in fs::read_dir(dir).expect("is a directory").map(|it| it.expect("is listed").path()) {
        let has_ending = |ending| path.extension().is_some_and(|it| it == ending);
        if path.file_stem().is_some_and(|name| name.as_encoded_bytes().ends_with(b"tests")) {
            continue;
        } else if path.is_dir() {
            add_sources(&path, texts);
        } else if ["rs", "js", "yml"].into_iter().any(has_ending) {
            let text = fs::read_to_string(path).expect("is text");
            texts.extend(text.split("\nmod tests {").next().map(str::to_owned));
        }
    }
}

/// Each command in a source text: alone, and with each of its flags. Values are left out, because
/// most are filled in later.
fn suggestions(source: &str) -> Vec<String> {
    let lines = source.lines().map(str::trim_start).filter(|line| !line.starts_with("//!"));
    let joined = Vec::from_iter(lines).join("\n").replace("\\\n", "").replace("\n/// ", " ");
    let all = Cli::command();

    let mut found = Vec::new();
    for (at, _) in joined.match_indices("spline ") {
        let before = &joined[..at];
        let is_name = ["user ", "group ", "a ", "install ", "upgrade ", "-"]
            .iter()
            .any(|it| before.ends_with(it));
        if is_name || before.ends_with(|it: char| it.is_alphanumeric() || "/._".contains(it)) {
            continue;
        }
        let rest = joined[at..].split([';', ',', '`', '"', '\\', '\n', '|', ')', '&', '<']).next();
        let rest = ["  ", ". ", ": ", " spline "]
            .iter()
            .fold(rest.unwrap_or_default(), |text, end| text.split(end).next().unwrap_or_default());
        let mut words = rest.trim_end_matches(['.', ':', '\'']).split(' ').skip(1).peekable();

        let (mut line, mut command) = ("spline".to_owned(), Some(&all));
        let is_word = |it: &&str| it.starts_with(char::is_lowercase) && !it.contains(['=', '{']);
        while let Some(parent) = command.filter(|it| it.has_subcommands())
            && let Some(word) = words.next_if(|it| is_word(it) && !PROSE.contains(it))
        {
            (line, command) = (format!("{line} {word}"), parent.find_subcommand(word));
        }
        if command.is_some_and(|it| !it.has_subcommands()) {
            let flags =
                words.take_while(|it| !PROSE.contains(it)).filter(|it| it.starts_with("--"));
            let flags = flags.filter_map(|flag| flag.split(['=', '{']).next());
            found.extend(flags.filter(|it| *it != "--").map(|flag| format!("{line} {flag}")));
        }
        found.push(line);
    }
    found
}

fn is_refused(line: &str) -> bool {
    let is_unknown =
        |kind| matches!(kind, ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument);
    !line.contains(crate::commands::manual::NAME)
        && Cli::try_parse_from(line.split(' ')).is_err_and(|error| is_unknown(error.kind()))
}
