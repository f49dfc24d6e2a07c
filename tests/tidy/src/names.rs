//! Keeps private words out of the names of types and files, where the field has standard ones.

/// Types that are not declared, and what to say in their place.
const TYPES: &[(&str, &str)] = &[
    ("Wanted Asked Told Found Heard Passed Legacy", "a noun for the content"),
    ("Place Places", "Permit, Location or Address"),
    ("Standing Age", "Status or Freshness"),
    ("Figures Counts", "Metrics"),
    ("Cover", "CloneBitmap"),
    ("Bulk", "Blob"),
    ("Board", "coordinator"),
    ("Desk Door", "a noun for the content"),
];

/// Words that are no part of the name of a type or file, and the standard ones.
const WORDS: &[(&str, &str)] = &[
    ("mend", "repair"),
    ("annex lobby", "blob store, pending blobs"),
    ("bell", "doorbell"),
    ("deputy", "standby"),
    ("keeper", "supervisor"),
    ("herald", "notifier"),
    ("pulse beats", "ticker, heartbeats"),
    ("ledger", "log"),
    ("agenda errand errands chore", "task table, pending order, cleanup"),
    ("crew", "pool or registry"),
    ("seat seats card", "voter, peer info"),
    ("witness testimony census", "recovery report, inventory"),
    ("duty duties", "background"),
    ("strangers", "rejected peers"),
];

/// Names with one meaning, each with the only file that declares it.
const UNIQUE: &[(&str, &str)] = &[
    ("Turn", "proto/export/src/status.rs"),
    ("Slot", "cluster/chunkserver/src/store/part_layout.rs"),
];

/// Returns complaints about the names in one file. `path` is relative to the repository.
pub fn check(path: &str, text: &str) -> Vec<String> {
    let in_path = path.split(['/', '_', '.']).map(|word| (word, instead(WORDS, word)));
    let in_types = text.lines().filter_map(declared_type).map(|name| {
        let in_words = || words(name).find_map(|word| instead(WORDS, &word));
        let is_taken = UNIQUE.iter().any(|(unique, file)| *unique == name && *file != path);
        let taken = is_taken.then_some("another word, this one has a meaning already");
        (name, instead(TYPES, name).or_else(in_words).or(taken))
    });

    in_path
        .chain(in_types)
        .filter_map(|(name, better)| Some(format!("{path}: {name} is retired, use {}", better?)))
        .collect()
}

fn instead(table: &[(&str, &'static str)], name: &str) -> Option<&'static str> {
    table.iter().find(|(names, _)| names.split(' ').any(|it| it == name)).map(|(_, new)| *new)
}

fn declared_type(line: &str) -> Option<&str> {
    let mut words = line.split_whitespace().skip_while(|word| word.starts_with("pub"));
    words.next().filter(|word| matches!(*word, "struct" | "enum" | "trait" | "type"))?;
    words.next()?.split(|letter: char| !letter.is_alphanumeric()).next()
}

/// The words of a name in camel case, in lower case.
fn words(name: &str) -> impl Iterator<Item = String> {
    let words = name.as_bytes().chunk_by(|_, next| !next.is_ascii_uppercase());
    words.map(|word| String::from_utf8_lossy(word).to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_retired_names_are_found() {
        for (path, text, complaints) in [
            ("a/doorbell.rs", "struct Doorbell;\npub enum Placement {}\n// struct Place", 0),
            ("proto/export/src/status.rs", "pub enum Turn {", 0),
            ("a/b.rs", "pub enum Turn {", 1),
            ("a/old_ledger/b.rs", "", 1),
            ("a/b.rs", "pub(crate) struct Place<T>(T);", 1),
            ("a/b.rs", "    type NextChore = u8;", 1),
        ] {
            assert_eq!(check(path, text).len(), complaints, "{path}: {text}");
        }
    }
}
