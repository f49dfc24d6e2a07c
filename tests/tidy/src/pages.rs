//! What pages (`*.md`) refer to: links to other pages and their headings, and names of files in the
//! tree.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Endings of names that are always those of files in the tree. Others, such as `gateway.toml`, may
/// be installed or made at run time.
const SOURCES: &[&str] = &[".rs", ".md", ".proto"];
/// What other programs write or download: git ignores it.
const NOT_IN_THE_TREE: &[&str] =
    &["target", "tests/fuzz/target", "tests/fuzz/artifacts", "tests/fuzz/corpus"];

/// The files and directories of the repository, relative to it.
#[derive(Debug, Default)]
pub struct Tree {
    paths: BTreeSet<String>,
    /// The text of each page.
    pub pages: BTreeMap<String, String>,
}

impl Tree {
    /// Reads the names below `root`, and all pages. Build output and hidden directories are left
    /// out.
    ///
    /// # Errors
    /// If a directory or page can not be read.
    pub fn read(root: &Path) -> std::io::Result<Self> {
        let mut tree = Self::default();
        let mut left = vec![root.to_owned()];
        while let Some(dir) = left.pop() {
            for entry in std::fs::read_dir(dir)? {
                let path = entry?.path();
                let name = path.strip_prefix(root).unwrap_or(&path).to_string_lossy().into_owned();
                if name.starts_with('.') || NOT_IN_THE_TREE.contains(&name.as_str()) {
                    continue;
                }
                if path.is_dir() {
                    left.push(path);
                } else if name.ends_with(".md") {
                    tree.pages.insert(name.clone(), std::fs::read_to_string(&path)?);
                }
                tree.paths.insert(name);
            }
        }
        Ok(tree)
    }

    /// Complaints about all pages.
    pub fn check(&self) -> Vec<String> {
        let mut complaints = Vec::new();
        for (page, text) in &self.pages {
            for (number, line) in prose(text) {
                let links = links(line).filter_map(|link| self.judge_link(page, link));
                let names = code(line).filter_map(|name| self.judge_name(name));
                complaints
                    .extend(links.chain(names).map(|what| format!("{page}:{number}: {what}")));
            }
        }
        complaints
    }

    fn judge_link(&self, page: &str, link: &str) -> Option<String> {
        if link.contains(':') {
            return None;
        }
        let (path, heading) = link.split_once('#').unwrap_or((link, ""));
        let target = if path.is_empty() { Some(page.to_owned()) } else { resolve(page, path) };
        let Some(target) = target.filter(|target| self.paths.contains(target)) else {
            return Some(format!("no such file: {link}"));
        };
        let text = self.pages.get(&target)?;
        let found = heading.is_empty() || headings(text).contains(heading);
        (!found).then(|| format!("no such heading: {link}"))
    }

    /// Judges what stands in backticks: the path of a file, or the end of one (`file/open.rs`).
    fn judge_name(&self, name: &str) -> Option<String> {
        let is_path = |letter: char| letter.is_ascii_alphanumeric() || "/._-@".contains(letter);
        let name = name.trim_end_matches('/');
        if !name.chars().all(is_path) || name.starts_with(['/', '.']) {
            return None;
        }
        let first = name.split('/').next()?;
        let is_source = SOURCES.iter().any(|ending| name.ends_with(ending));
        let is_named = is_source || self.paths.contains(first);
        if !is_named || NOT_IN_THE_TREE.iter().any(|path| name.starts_with(path)) {
            return None;
        }
        let end = format!("/{name}");
        let found = self.paths.contains(name) || self.paths.iter().any(|path| path.ends_with(&end));
        (!found).then(|| format!("no such file: `{name}`"))
    }
}

/// The lines outside fenced blocks, with their numbers.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut fenced = false;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        let fence = line.trim_start().starts_with("```");
        fenced ^= fence;
        !fenced && !fence
    })
}

/// What stands in backticks.
fn code(line: &str) -> impl Iterator<Item = &str> {
    line.split('`').skip(1).step_by(2)
}

/// The targets of a line's links and pictures.
fn links(line: &str) -> impl Iterator<Item = &str> {
    let text = line.split('`').step_by(2);
    text.flat_map(|part| part.split("](").skip(1)).filter_map(|rest| rest.split([')', ' ']).next())
}

/// A relative path as seen from a page; none if it leaves the repository.
fn resolve(page: &str, path: &str) -> Option<String> {
    let mut parts: Vec<&str> = page.split('/').collect();
    parts.pop();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()?),
            part => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

/// The names by which links refer to headings, as GitHub forms them.
fn headings(text: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (_, line) in prose(text) {
        let title = line.trim_start_matches('#');
        if title == line || !title.starts_with(' ') {
            continue;
        }
        let letters = title
            .trim()
            .chars()
            .filter(|letter| letter.is_alphanumeric() || " -_".contains(*letter));
        let name = letters.collect::<String>().to_lowercase().replace(' ', "-");
        let again = (1..).map(|count| format!("{name}-{count}"));
        let free = std::iter::once(name.clone()).chain(again).find(|name| !found.contains(name));
        found.extend(free);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complaints(text: &str) -> Vec<String> {
        let mut tree = Tree::default();
        for path in [
            "docs",
            "docs/a.md",
            "docs/b.md",
            "nebd",
            "nebd/src/frontend/nbd/memory_budget.rs",
            "README.md",
        ] {
            tree.paths.insert(path.into());
        }
        tree.pages.insert(
            "docs/b.md".into(),
            "# The `nebd`, again\n## Same\n## Same\n```\n# code\n```\n".into(),
        );
        tree.pages.insert("docs/a.md".into(), text.into());
        tree.check()
    }

    #[test]
    fn what_exists_is_found() {
        for text in [
            "# Here\n\
             [a](b.md) [`b`](../docs/b.md#the-nebd-again) [c](#here) [d](b.md#same-1) \
             ![e](../README.md)",
            "`nebd/src/frontend/nbd/memory_budget.rs`, `nbd/memory_budget.rs`, \
             `memory_budget.rs`, `docs/`, `nebd`",
            "[web](https://example.org/none.md#none)",
            "`/etc/spline/none.rs`, `none/none.toml`, `none.toml`, `nebd/*.rs`, `a [b](none.md)`, \
             `target/debug/none`",
            "```\n[a](none.md) `nebd/none.rs`\n```",
        ] {
            assert_eq!(complaints(text), Vec::<String>::new(), "{text}");
        }
    }

    #[test]
    fn what_does_not_exist_is_told() {
        for text in [
            "[a](none.md)",
            "[a](../../README.md)",
            "[`a`](b.md#none)",
            "[a](b.md#code)",
            "[a](#none)",
            "`nebd/none.rs`",
            "`nebd/none`",
            "`none.rs`",
            "`dget.rs/memory_budget.rs`",
            "`bd/memory_budget.rs`",
        ] {
            assert_eq!(complaints(text).len(), 1, "{text}");
        }
    }
}
