//! Words that people know from other tools. They are accepted wherever a command has their meaning,
//! and the help does not list them.

use clap::Command;

const ALIASES: [(&str, &[&str]); 9] = [
    ("add", &["create"]),
    ("create", &["add"]),
    ("start", &["add", "create"]),
    ("ls", &["list"]),
    ("info", &["show"]),
    ("show", &["info"]),
    ("rm", &["remove", "delete"]),
    ("stop", &["rm", "remove", "delete"]),
    ("keep", &["resume", "undrain"]),
];

/// Adds the aliases to a command and to all below it.
pub(super) fn accept(command: Command) -> Command {
    let aliases =
        ALIASES.iter().filter(|(name, _)| *name == command.get_name()).flat_map(|(_, all)| *all);
    let missing: Vec<_> = aliases
        .filter(|alias| command.get_all_aliases().all(|it| it != **alias))
        .copied()
        .collect();
    command.aliases(missing).mut_subcommands(accept)
}
