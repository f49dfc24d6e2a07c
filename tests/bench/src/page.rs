//! The page of tables. A run replaces only the parts that it measured, because all together take
//! over an hour. Pure.

const HEAD: &str = "# Benchmarks\n\n\
    `make bench` writes this page, one section for each part. [Performance](performance.md) has\n\
    the summary, the machine, the build and the method.\n\n";
/// Begins the section of a part, and is followed by its name.
const MARK: &str = "<!-- part ";

/// The sentence that tells which `build` was measured, and with which command line options.
pub fn source(build: &str, options: &[String]) -> String {
    let quoted = |it: &String| if it.contains(' ') { format!("'{it}'") } else { it.clone() };
    let options = Vec::from_iter(options.iter().map(quoted)).join(" ");
    format!("`make bench BENCH=\"{options}\"`, {build}.")
}

/// The page with new `tables` for a part, and their [`source`].
pub fn with_part(page: &str, part: &str, source: &str, tables: &str) -> String {
    let name = format!("{part} -->\n");
    let new = format!("{name}{}\n{source}\n\n", grouped(tables.trim()));

    let mut sections = Vec::from_iter(page.split(MARK).skip(1));
    match sections.iter_mut().find(|section| section.starts_with(&name)) {
        Some(old) => *old = &new,
        None => sections.push(&new),
    }
    sections.iter().fold(HEAD.to_owned(), |page, section| page + MARK + section)
}

/// Empties the leading cells that a row shares with the row above, so that groups stand out.
fn grouped(tables: &str) -> String {
    let mut text = String::new();
    let mut above = "";
    for line in tables.lines() {
        let pairs = line.split('|').zip(above.split('|'));
        let shared = pairs.take_while(|(own, other)| own == other).count();
        match line.splitn(shared + 1, '|').nth(shared) {
            Some(rest) => text += &format!("{}{rest}\n", "|".repeat(shared)),
            None => text += &format!("{line}\n"),
        }
        above = line;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_replaces_only_its_own_section() {
        let page = |parts: &[(&str, &str)]| {
            let source = source("v1", &["--peer".to_owned(), "a b".to_owned()]);
            let mut page = String::new();
            for (part, tables) in parts {
                page = with_part(&page, part, &source, tables);
            }
            page
        };

        let replaced =
            page(&[("idle-cluster", "one"), ("idle", "old"), ("tls", "3"), ("idle", "2")]);
        assert_eq!(replaced, page(&[("idle-cluster", "one"), ("idle", "2"), ("tls", "3")]));
        assert!(replaced.contains("one\n\n`make bench BENCH=\"--peer 'a b'\"`, v1."), "{replaced}");
    }

    #[test]
    fn only_leading_cells_are_grouped() {
        let table = "Text\n\n| read | a | 1 |\n| read | b | 1 |\n| write | b | 1 |";
        assert_eq!(grouped(table), "Text\n\n| read | a | 1 |\n|| b | 1 |\n| write | b | 1 |\n");
    }
}
