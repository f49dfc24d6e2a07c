//! Makes what callers send fit for the log: short, on one line, and without secrets. Pure.

use std::fmt;

/// Most bytes of a value or an error: more than the longest name of a snapshot.
const TEXT_BYTES_MAX: usize = 400;
/// Most bytes of all details: two such values with their keys, and some flags.
const DETAILS_BYTES_MAX: usize = 1000;
/// How a token begins.
const TOKEN: &str = "spl1-";
const NVME_SECRET: &str = "DHHC-1:";
/// Stands for what is left out.
const GAP: &str = "…";

/// Words of the form `key=value`.
#[derive(Debug, Default)]
pub(crate) struct Details {
    text: String,
    left_out: usize,
}

impl Details {
    pub(crate) fn add(&mut self, key: &str, text: &str) {
        let word = format!(" {}={}", value(key), value(text));
        if self.text.len() + word.len() <= DETAILS_BYTES_MAX {
            self.text.push_str(&word)
        } else {
            self.left_out += 1
        }
    }
}

impl<'a> FromIterator<(&'a str, &'a str)> for Details {
    fn from_iter<I: IntoIterator<Item = (&'a str, &'a str)>>(pairs: I) -> Self {
        let mut details = Self::default();
        pairs.into_iter().for_each(|(key, text)| details.add(key, text));
        details
    }
}

impl fmt::Display for Details {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text.trim_start())?;
        if self.left_out > 0 { write!(f, " left_out={}", self.left_out) } else { Ok(()) }
    }
}

/// One word, so that a value can not pose as further details.
pub(crate) fn value(text: &str) -> String {
    error(text).replace(' ', ",")
}

pub(crate) fn error(text: &str) -> String {
    let words: Vec<_> = text.split_whitespace().take(TEXT_BYTES_MAX).map(without_secret).collect();
    let line = words.join(" ").replace(char::is_control, "?");
    let kept = &line[..line.floor_char_boundary(TEXT_BYTES_MAX)];
    format!("{kept}{}", if kept.len() < line.len() { GAP } else { "" })
}

/// Requests are not meant to hold secrets. But people paste a token in the wrong place, or write
/// keys into a URL.
fn without_secret(word: &str) -> String {
    if let Some((scheme, rest)) = word.split_once("://") {
        let place = rest
            .rsplit_once('@')
            .map_or_else(|| rest.to_owned(), |(_, place)| format!("{GAP}@{place}"));
        let place = place
            .split_once('?')
            .map_or_else(|| place.clone(), |(place, _)| format!("{place}?{GAP}"));
        return format!("{scheme}://{place}");
    }
    if let Some((before, _)) = word.split_once(NVME_SECRET) {
        return format!("{before}{NVME_SECRET}{GAP}");
    }
    match word.split_once(TOKEN) {
        // Its first part is no secret, and has at least so many letters.
        Some((before, rest))
            if rest.split_once('-').is_some_and(|(first, _)| first.len() >= 26) =>
        {
            format!("{before}{TOKEN}{GAP}")
        }
        _ => word.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_left_out_and_names_stay() {
        assert_eq!(
            error("bad: url=s3://id:k/e@y@bucket/a?sig=1 x"),
            "bad: url=s3://…@bucket/a?… x"
        );
        assert_eq!(value(&format!("spl1-{0}-{0}", "a".repeat(32))), "spl1-…");
        assert_eq!(error("host=DHHC-1:00:AAECAwQF:"), "host=DHHC-1:…");
        for harmless in ["vm1@monday", "spl1-web-1", "s3://bucket/a"] {
            assert_eq!(value(harmless), harmless);
        }
    }

    #[test]
    fn a_value_is_one_short_word() {
        assert_eq!(value("a\nforce=true \x1b[2J"), "a,force=true,?[2J");
        let long = "€".repeat(1000);
        let details = Details::from_iter([("name", long.as_str()); 5]).to_string();
        assert!(
            details.len() < DETAILS_BYTES_MAX && details.ends_with("€… left_out=3"),
            "{details}"
        );
    }
}
