//! Makes a command from the help that clap prints, good enough for man pages and completions. Pure.
//!
//! Defaults and variables stay a part of a flag's description.

use anyhow::Context;
use clap::{Arg, ArgAction, Command, ValueHint};

/// An entry of a list is indented by at most so much. Its description is indented further.
const ENTRY_INDENT_MAX: usize = 6;

/// Returns the command without its subcommands, and the names of those.
pub(super) fn parse(help: &'static str) -> anyhow::Result<(Command, Vec<&'static str>)> {
    let (about, rest) = help.split_once("Usage: ").context("it has no line of usage")?;
    let (usage, mut rest) = rest.split_once("\n\n").unwrap_or((rest, ""));
    let words = usage.split_whitespace().take_while(|word| !word.starts_with(['[', '<', '-']));
    let name = words.last().context("its usage names no command")?;
    let mut command = Command::new(name).about(about.trim()).disable_help_flag(true);

    let mut subcommands = Vec::new();
    while let Some((heading @ ("Commands" | "Arguments" | "Options"), body)) =
        rest.split_once(":\n")
    {
        let lines = body.split_inclusive('\n').take_while(|line| line.starts_with([' ', '\n']));
        let list;
        (list, rest) = body.split_at(lines.map(str::len).sum());

        for (syntax, description) in entries(list) {
            match heading {
                "Commands" => subcommands.extend(Some(syntax).filter(|name| *name != "help")),
                _ => command = command.arg(argument(syntax).help(description)),
            }
        }
    }
    Ok((command.after_help(rest.trim_end()), subcommands))
}

/// The syntax and the description of each entry. The latter may begin in the next line.
fn entries(list: &'static str) -> Vec<(&'static str, String)> {
    let mut entries: Vec<(_, String)> = Vec::new();
    for line in list.lines().filter(|line| !line.trim().is_empty()) {
        let text = line.trim_start();
        if line.len() - text.len() <= ENTRY_INDENT_MAX {
            let (syntax, description) = text.split_once("  ").unwrap_or((text, ""));
            entries.push((syntax, description.trim().to_owned()));
        } else if let Some((_, description)) = entries.last_mut() {
            *description = format!("{description} {text}").trim().to_owned();
        }
    }
    entries
}

/// Reads `-c, --config <FILE>`, `--force` or `[COPY]`.
fn argument(syntax: &'static str) -> Arg {
    let mut argument = Arg::new(syntax).action(ArgAction::SetTrue);
    for word in syntax.split([' ', ',']).filter(|word| !word.is_empty()) {
        argument = if let Some(long) = word.strip_prefix("--") {
            argument.id(long).long(long)
        } else if let Some(short) = word.strip_prefix('-') {
            argument.short(short.chars().next())
        } else {
            let name = word.trim_matches(['<', '>', '[', ']', '.']);
            let hint = match name {
                "DIR" => ValueHint::DirPath,
                "FILE" | "PATH" | "DEVICE" | "COPY" => ValueHint::AnyPath,
                _ => ValueHint::Other,
            };
            let argument = if word == syntax { argument.id(name) } else { argument };
            let is_required = syntax.starts_with('<');
            argument.action(ArgAction::Set).value_name(name).value_hint(hint).required(is_required)
        };
    }
    argument
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_made_again_from_both_layouts_of_its_help() {
        let server = Command::new("server")
            .about("Serves")
            .after_help("Remark.\n\nExample:\n  server --config a")
            .arg(Arg::new("copy").value_name("COPY").help("A backup"))
            .arg(Arg::new("config").long("config").value_name("FILE").help("Read this: all"))
            .arg(Arg::new("yes").short('y').long("yes").action(ArgAction::SetTrue).help("Go on"));
        let with_restore = server.clone().subcommand(Command::new("restore").about("Restores"));

        for next_line in [false, true] {
            let help = |command: &Command| {
                command.clone().next_line_help(next_line).render_help().to_string()
            };
            let (made, subcommands) = parse(help(&server).leak()).expect("reads");
            assert_eq!((help(&made), subcommands), (help(&server), Vec::new()));
            assert_eq!(parse(help(&with_restore).leak()).expect("reads").1, ["restore"]);
        }
        assert!(parse("").is_err());
    }
}
