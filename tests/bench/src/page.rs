//! The page of tables. A run replaces only the parts that it measured, because all together take
//! over an hour. Pure.

const HEAD: &str = "# Benchmarks\n\n\
    `make bench` writes this page, one section for each part. [Performance](performance.md) has\n\
    the summary, the machine, the build and the method.\n\n";
/// Begins the section of a part, and is followed by its name.
const MARK: &str = "<!-- part ";

/// The page with new `tables` for a part, which were measured with these command line options.
pub fn with_part(page: &str, part: &str, options: &[String], tables: &str) -> String {
    let quoted = |it: &String| if it.contains(' ') { format!("'{it}'") } else { it.clone() };
    let options = Vec::from_iter(options.iter().map(quoted)).join(" ");
    let name = format!("{part} -->\n");
    let new = format!("{name}{}\n\nFrom `make bench BENCH=\"{options}\"`.\n\n", tables.trim());

    let mut sections = Vec::from_iter(page.split(MARK).skip(1));
    match sections.iter_mut().find(|section| section.starts_with(&name)) {
        Some(old) => *old = &new,
        None => sections.push(&new),
    }
    sections.iter().fold(HEAD.to_owned(), |page, section| page + MARK + section)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_replaces_only_its_own_section() {
        let page = |parts: &[(&str, &str)]| {
            let options = ["--peer".to_owned(), "a b".to_owned()];
            let mut page = String::new();
            for (part, tables) in parts {
                page = with_part(&page, part, &options, tables);
            }
            page
        };

        let replaced =
            page(&[("idle-cluster", "one"), ("idle", "old"), ("tls", "3"), ("idle", "2")]);
        assert_eq!(replaced, page(&[("idle-cluster", "one"), ("idle", "2"), ("tls", "3")]));
        assert!(replaced.contains("one\n\nFrom `make bench BENCH=\"--peer 'a b'\"`"), "{replaced}");
    }
}
