//! `spline write-manual SHARE_DIR [SERVER...]`: writes man pages and shell completions.
//!
//! Run by `make install`, which builds nothing. The servers must not link a generator, and their
//! flags are private to their `main.rs`. So each is asked for its `--help`, from which
//! [`help_text`] makes a command again. [`man_page`] formats a command.

mod help_text;
mod man_page;

use anyhow::{Context, ensure};
use clap::Command;
use clap_complete::{Generator, Shell};
use std::ffi::OsString;
use std::path::Path;

/// The first argument. It is no subcommand for clap, which would offer it in completions.
pub(crate) const NAME: &str = "write-manual";
/// The sections of the manual. `spline mds` and `spline-mds` would otherwise have the same page.
const COMMANDS: &str = "1";
const SERVERS: &str = "8";
/// Where each shell looks for completions.
const COMPLETIONS: [(Shell, &str); 3] = [
    (Shell::Bash, "bash-completion/completions"),
    (Shell::Zsh, "zsh/site-functions"),
    (Shell::Fish, "fish/vendor_completions.d"),
];

/// Writes the files of `spline` and of the servers whose paths follow the directory.
pub(crate) fn run(spline: Command, arguments: &[OsString]) -> anyhow::Result<()> {
    let (share, servers) = arguments
        .split_first()
        .filter(|(share, _)| !share.as_encoded_bytes().starts_with(b"-"))
        .with_context(|| format!("usage: spline {NAME} SHARE_DIR [SERVER...]"))?;
    let servers = servers.iter().map(|path| command_of(path.as_ref(), &[]));
    write_all(share.as_ref(), spline, servers.collect::<anyhow::Result<_>>()?)
}

/// The command line of a program, or of the subcommand that `words` lead to.
fn command_of(program: &Path, words: &[&str]) -> anyhow::Result<Command> {
    let failed = || format!("can not get the help of a program: path={}", program.display());
    // The help shows the values of variables.
    let mut process = std::process::Command::new(program);
    let output = process.env_clear().args(words).arg("--help").output().with_context(failed)?;
    ensure!(output.status.success(), failed());

    // clap keeps its texts for ever.
    let help = String::from_utf8(output.stdout).with_context(failed)?.leak();
    let (mut command, subcommands) = help_text::parse(help).with_context(failed)?;
    for name in subcommands {
        command = command.subcommand(command_of(program, &[words, &[name]].concat())?);
    }
    Ok(command)
}

fn write_all(share: &Path, spline: Command, servers: Vec<Command>) -> anyhow::Result<()> {
    let mut programs = vec![(spline, COMMANDS)];
    programs.extend(servers.into_iter().map(|server| (server, SERVERS)));
    let top_pages: Vec<_> = programs
        .iter()
        .map(|(program, section)| format!("{}({section})", program.get_name()))
        .collect();

    for (program, section) in programs {
        for (shell, dir) in COMPLETIONS {
            let name = program.get_name();
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut program.clone(), name, &mut script);
            let file = shell.file_name(name);
            write(&share.join(dir), file.trim_end_matches(".bash"), &script)?;
        }

        let mut program = program.disable_help_subcommand(true);
        program.build();
        write_pages(&share.join(format!("man/man{section}")), &program, section, &top_pages)?;
    }
    Ok(())
}

/// Writes the page of a command, and those of all below it.
fn write_pages(
    dir: &Path,
    command: &Command,
    section: &str,
    top_pages: &[String],
) -> anyhow::Result<()> {
    let (file, page) = man_page::render(command, section, top_pages)?;
    write(dir, &file, &page)?;
    command.get_subcommands().try_for_each(|below| write_pages(dir, below, section, top_pages))
}

fn write(dir: &Path, file: &str, content: &[u8]) -> anyhow::Result<()> {
    let path = dir.join(file);
    std::fs::create_dir_all(dir)
        .and_then(|()| std::fs::write(&path, content))
        .with_context(|| format!("can not write: path={}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_gets_a_page_and_each_program_its_completions() {
        let status = Command::new("status")
            .about("Show them")
            .after_help("Example:\n  spline mds status\n  spline mds status --json\n\nA remark.");
        let spline = Command::new("spline").subcommand(Command::new("mds").subcommand(status));
        let server = Command::new("spline-mds").about("Serves…");
        let share = tempfile::tempdir().expect("temporary directory");
        write_all(share.path(), spline, vec![server]).expect("writes");

        let status = "man/man1/spline-mds-status.1";
        for (file, part) in [
            ("man/man1/spline.1", r"spline\-mds(8)"),
            ("man/man1/spline-mds.1", r"spline\-mds\-status(1)"),
            (status, ".SH EXAMPLE\n.nf\nspline mds status\nspline mds status \\-\\-json\n.fi\n"),
            (status, ".SH NOTES\nA remark.\n"),
            ("man/man8/spline-mds.8", r"Serves\[u2026]"),
            ("bash-completion/completions/spline", "status"),
            ("zsh/site-functions/_spline-mds", "#compdef spline-mds"),
            ("fish/vendor_completions.d/spline-mds.fish", "complete -c spline-mds"),
        ] {
            let text = std::fs::read_to_string(share.path().join(file)).expect(file);
            assert!(text.contains(part), "{file} lacks {part}: {text}");
        }
        assert!(!share.path().join("man/man1/spline-help.1").exists());
    }

    #[test]
    fn a_flag_is_not_taken_for_the_directory() {
        let refused = run(Command::new("spline"), &["--help".into()]).expect_err("is refused");
        assert!(refused.to_string().starts_with("usage: "), "{refused}");
    }
}
