//! The man page of one command. Pure.
//!
//! clap_mangen would run the examples at the end of a help together, so these are formatted here.

use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use spline_process::VERSION;
use std::io;

/// The heading of paragraphs that have none.
const NOTES: &str = "NOTES";

/// Returns the name of the file and the page. `top_pages` are those of all programs.
pub(super) fn render(
    command: &Command,
    section: &str,
    top_pages: &[String],
) -> io::Result<(String, Vec<u8>)> {
    let name = command.get_display_name().unwrap_or(command.get_name());
    // clap_mangen drops an empty date, and the later fields would move up.
    let man = Man::new(command.clone())
        .title(name.to_uppercase())
        .section(section)
        .date("\"\"")
        .source(format!("Spline {VERSION}"))
        .manual("Spline Manual");

    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    man.render_options_section(&mut page)?;
    if command.has_subcommands() {
        man.render_subcommands_section(&mut page)?;
    }

    let mut end = Roff::new();
    add_paragraphs(&mut end, &command.get_after_help().unwrap_or_default().to_string());
    let own = format!("{name}({section})");
    let others: Vec<_> = top_pages.iter().filter(|page| **page != own).cloned().collect();
    end.control("SH", ["SEE ALSO"]).control("nh", []).control("ad", ["l"]);
    end.text([roman(others.join(", "))]);
    end.to_writer(&mut page)?;

    Ok((man.get_filename(), in_ascii(&String::from_utf8_lossy(&page)).into()))
}

/// groff does not read UTF-8 by itself.
fn in_ascii(page: &str) -> String {
    let escaped = |c: char| format!("\\[u{:04X}]", u32::from(c));
    page.chars().map(|c| if c.is_ascii() { c.into() } else { escaped(c) }).collect()
}

/// A first line such as `Exit status:` becomes a heading. Indented lines stay as they are.
fn add_paragraphs(roff: &mut Roff, text: &str) {
    let mut last_heading = String::new();
    for paragraph in text.split("\n\n").filter(|paragraph| !paragraph.trim().is_empty()) {
        let (heading, body) = match paragraph.split_once(":\n") {
            Some((title, body)) if !title.contains([',', '\n']) => (title.to_uppercase(), body),
            _ => (NOTES.to_owned(), paragraph),
        };
        if heading == last_heading {
            roff.control("PP", []);
        } else {
            roff.control("SH", [heading.as_str()]);
        }
        last_heading = heading;

        let is_verbatim = body.lines().any(|line| line.starts_with(' '));
        if is_verbatim {
            roff.control("nf", []);
        }
        for line in body.lines() {
            roff.text([roman(line.strip_prefix("  ").unwrap_or(line))]);
        }
        if is_verbatim {
            roff.control("fi", []);
        }
    }
}
