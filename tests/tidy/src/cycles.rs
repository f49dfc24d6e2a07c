//! Finds cycles of imports among the modules of a folder, at any depth of the large crates.
//!
//! A module counts as one with all modules below it, and may use the items of those above it. Tests
//! and comments may name anything.

use crate::modules::{is_test, product_lines, split};
use std::collections::{BTreeMap, BTreeSet};

/// The source folder of a crate, followed by the names of a path within it.
type Path<'a> = Vec<&'a str>;

/// Returns a complaint for each import that is part of a cycle. `files` are paths, relative to the
/// repository, with their texts.
pub fn check(files: &BTreeMap<String, String>) -> Vec<String> {
    let modules = BTreeMap::from_iter(files.iter().filter_map(|(path, text)| {
        let (dir, inner, _) = split(path).filter(|_| !is_test(path))?;
        let module: Path = [dir].into_iter().chain(inner.strip_suffix(".rs")?.split('/')).collect();
        let code = Vec::from_iter(product_lines(text).flat_map(|(_, line)| tokens(line)));
        Some((module, (path, code)))
    }));

    let mut imports = BTreeMap::new();
    for (module, (file, code)) in &modules {
        for target in paths(module, code) {
            let shared = module.iter().zip(&target).take_while(|(a, b)| a == b).count();
            if let (Some(from), Some(to)) = (module.get(..=shared), target.get(..=shared))
                && modules.contains_key(to)
            {
                imports.insert((from.to_vec(), to.to_vec()), *file);
            }
        }
    }

    let in_cycles = imports.iter().filter(|((from, to), _)| reaches(imports.keys(), to, from));
    in_cycles
        .map(|((_, to), file)| format!("{file}: imports {} in a cycle", to[1..].join("::")))
        .collect()
}

/// Names, `::`, and each other sign.
fn tokens(line: &str) -> impl Iterator<Item = &str> {
    let mut rest = line;
    std::iter::from_fn(move || {
        rest = rest.trim_start();
        let first = rest.chars().next()?;
        let name = rest.find(|letter| !is_in_name(letter)).unwrap_or(rest.len());
        let length = if rest.starts_with("::") { 2 } else { name.max(first.len_utf8()) };
        let token;
        (token, rest) = rest.split_at(length);
        Some(token)
    })
}

fn is_in_name(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

/// What the code of `module` names by `crate::` and `super::`.
fn paths<'a>(module: &Path<'a>, mut code: &[&'a str]) -> Vec<Path<'a>> {
    let mut found = Vec::new();
    while !code.is_empty() {
        match code {
            ["crate" | "super", "::", ..] => read_tree(module.clone(), &mut code, &mut found),
            _ => code = &code[1..],
        }
    }
    found
}

/// Reads one path below `path` from the front of `code`; it may branch in braces.
fn read_tree<'a>(mut path: Path<'a>, code: &mut &[&'a str], found: &mut Vec<Path<'a>>) {
    while let Some(token) = code.split_off_first() {
        match *token {
            "crate" => path.truncate(1),
            "super" => drop(path.pop()),
            "{" => {
                while code.first().is_some_and(|token| *token != "}") {
                    read_tree(path.clone(), code, found);
                }
                code.split_off_first();
                return;
            }
            name => path.push(name),
        }
        if code.first() != Some(&"::") {
            break;
        }
        code.split_off_first();
    }
    found.push(path);
}

fn reaches<'a>(
    imports: impl Iterator<Item = &'a (Path<'a>, Path<'a>)> + Clone,
    start: &'a Path<'a>,
    goal: &Path<'a>,
) -> bool {
    let mut seen = BTreeSet::from([start]);
    let mut left = vec![start];
    while let Some(module) = left.pop() {
        let next = imports.clone().filter(|(from, _)| from == module).map(|(_, to)| to);
        left.extend(next.filter(|to| seen.insert(*to)));
    }
    seen.contains(goal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_imports_that_close_a_cycle_are_found() {
        for (in_b, complaints) in [
            ("", 0),
            ("use super::Parent;\n// use super::a;\nmod tests {\nuse super::super::a;", 0),
            ("use crate::sys::c::{self, X};", 0),
            ("use super::a::A;", 2),
            ("use crate::sys::{\n    c::{X, Y as Z},\n    a,\n};", 2),
            ("let a = crate::sys::a::part::new();", 2),
        ] {
            let files = [("a", ""), ("a/part", "use super::super::b::B;"), ("b", in_b), ("c", "")];
            let files = files.map(|(name, text)| (format!("nebd/src/sys/{name}.rs"), text.into()));
            assert_eq!(check(&files.into()).len(), complaints, "{in_b}");
        }
    }
}
