//! Labels: keys and values that users attach to volumes and snapshots, and select them by.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// Most labels of one volume or snapshot.
const LABELS_MAX: usize = 32;
/// Most bytes of their keys and values together. A page of a list must fit into one message.
const BYTES_MAX: usize = 1024;
const KEY_BYTES_MAX: usize = 128;
const VALUE_BYTES_MAX: usize = 255;

/// The values by their keys.
pub type Labels = BTreeMap<String, String>;

/// `KEY=VALUE` sets a label, and `KEY-` removes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LabelChange {
    key: String,
    value: Option<String>,
}

impl LabelChange {
    /// Reads `KEY=VALUE` only.
    ///
    /// # Errors
    /// What is wrong with the text.
    pub fn setting(text: &str) -> Result<Self, String> {
        let (key, value) = text
            .split_once('=')
            .ok_or_else(|| format!("write a label as KEY=VALUE: value={:?}", shown(text)))?;
        Ok(Self { key: checked_key(key)?, value: Some(checked_value(value)?) })
    }

    /// The labels after all changes.
    ///
    /// # Errors
    /// If they would be too many, or too long.
    pub fn apply(changes: &[Self], mut labels: Labels) -> Result<Labels, String> {
        for Self { key, value } in changes {
            match value {
                Some(value) => labels.insert(key.clone(), value.clone()),
                None => labels.remove(key),
            };
        }

        let (count, bytes) = (labels.len(), labels.iter().map(|(k, v)| k.len() + v.len()).sum());
        if count > LABELS_MAX || BYTES_MAX < bytes {
            return Err(format!(
                "there may be {LABELS_MAX} labels with {BYTES_MAX} bytes in all, remove or shorten \
                 some: labels={count} bytes={bytes}"
            ));
        }
        Ok(labels)
    }
}

impl FromStr for LabelChange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.strip_suffix('-') {
            _ if text.contains('=') => Self::setting(text),
            Some(key) => Ok(Self { key: checked_key(key)?, value: None }),
            None => Err(format!(
                "write KEY=VALUE to set a label, or KEY- to remove it: value={:?}",
                shown(text)
            )),
        }
    }
}

impl fmt::Display for LabelChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.value {
            Some(value) => write!(f, "{}={value}", self.key),
            None => write!(f, "{}-", self.key),
        }
    }
}

/// A condition on labels: `KEY=VALUE`, `KEY!=VALUE`, `KEY` or `!KEY`. As in Kubernetes, `!=` also
/// holds without that key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LabelSelector {
    key: String,
    value: Option<String>,
    is_negated: bool,
}

impl LabelSelector {
    /// Whether these labels fulfil it.
    pub fn matches(&self, labels: &Labels) -> bool {
        let found = labels.get(&self.key);
        let has = found.is_some_and(|found| self.value.as_ref().is_none_or(|value| value == found));
        has != self.is_negated
    }
}

impl FromStr for LabelSelector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (key, negated, value) = match text.split_once('=') {
            Some((key, value)) => (key, key.strip_suffix('!'), Some(checked_value(value)?)),
            None => (text, text.strip_prefix('!'), None),
        };
        Ok(Self { key: checked_key(negated.unwrap_or(key))?, value, is_negated: negated.is_some() })
    }
}

impl fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let not = if self.is_negated { "!" } else { "" };
        match &self.value {
            Some(value) => write!(f, "{}{not}={value}", self.key),
            None => write!(f, "{not}{}", self.key),
        }
    }
}

fn checked_key(key: &str) -> Result<String, String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric();
    if key.len() <= KEY_BYTES_MAX
        && key.starts_with(is_plain)
        && key.ends_with(is_plain)
        && key.chars().all(|c| is_plain(c) || matches!(c, '.' | '_' | '-' | '/'))
    {
        return Ok(key.to_owned());
    }
    Err(format!(
        "not the key of a label: value={:?}; use 1 to {KEY_BYTES_MAX} letters, digits, '.', '_', \
         '-' and '/', with a letter or digit at both ends",
        shown(key)
    ))
}

/// Commas separate labels in lists and flags. Without `=`, a mistyped `a==b` is noticed.
fn checked_value(value: &str) -> Result<String, String> {
    if value.len() <= VALUE_BYTES_MAX
        && !value.contains(|c: char| c.is_control() || ",=".contains(c))
    {
        return Ok(value.to_owned());
    }
    Err(format!(
        "not the value of a label: value={:?}; use up to {VALUE_BYTES_MAX} bytes without ',', '=' \
         and control characters",
        shown(value)
    ))
}

fn shown(text: &str) -> String {
    text.chars().take(64).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changed(labels: Labels, changes: &[&str]) -> Result<Labels, String> {
        let changes: Result<Vec<LabelChange>, _> = changes.iter().map(|it| it.parse()).collect();
        LabelChange::apply(&changes?, labels)
    }

    #[test]
    fn changes_set_and_remove_within_the_limits() {
        let labels = changed(Labels::new(), &["a=1", "k8s.io/b=zwölf Uhr-", "c=", "a-", "x-"]);
        let expected = [("c", ""), ("k8s.io/b", "zwölf Uhr-")].map(|(k, v)| (k.into(), v.into()));
        assert_eq!(labels, Ok(expected.into()));

        for bad in ["", "a", "-", "=1", "a b=1", "a-=1", "a==1", "a=1,b", "a=\x1b[2J", "!a-"] {
            assert!(bad.parse::<LabelChange>().is_err(), "{bad}");
        }
        for (count, value, fits) in [(32, 1, true), (33, 1, false), (4, 254, true), (4, 255, false)]
        {
            let all = Vec::from_iter((0..count).map(|at| format!("k{at}={}", "v".repeat(value))));
            let all = Vec::from_iter(all.iter().map(String::as_str));
            assert_eq!(changed(Labels::new(), &all).is_ok(), fits, "{count} {value}");
        }
    }

    #[test]
    fn selectors_match_as_in_kubernetes() {
        let labels = changed(Labels::new(), &["env=prod"]).expect("valid");
        let matching = ["env", "env=prod", "env!=test", "x!=1", "!x"];
        for text in matching.into_iter().chain(["x", "env=", "env=pro", "env!=prod", "!env"]) {
            let selector: LabelSelector = text.parse().expect(text);
            assert_eq!(selector.matches(&labels), matching.contains(&text), "{text}");
            assert_eq!(selector.to_string(), text);
        }
        assert!(
            ["", "!", "!a=1", "a!", "a==1"].iter().all(|it| it.parse::<LabelSelector>().is_err())
        );
    }
}
