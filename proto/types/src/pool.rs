//! The names of pools, and the classes of disks of which pools are made.

use std::fmt;
use std::str::FromStr;

/// Longest name of a pool or a class, bytes.
const BYTES_MAX: usize = 32;

macro_rules! word {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub struct $name(String);

        impl $name {
            /// As text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                check($what, text).map(|()| Self(text.to_owned()))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

word! {
    /// The name of a pool: 1 to 32 small letters, digits, `.`, `_` and `-`.
    PoolName, "the name of a pool"
}
word! {
    /// The class of a disk: `nvme`, `ssd`, `hdd`, or any other word like the name of a pool.
    DiskClass, "a class of disks"
}

impl PoolName {
    /// The pool that every cluster has.
    pub const DEFAULT: &str = "default";
}

impl Default for PoolName {
    fn default() -> Self {
        Self(Self::DEFAULT.to_owned())
    }
}

impl DiskClass {
    /// Stands for all classes that no other pool has. No disk has it.
    pub const ANY: &str = "any";

    /// Reads the class of a disk.
    ///
    /// # Errors
    /// For a malformed word, and for [`Self::ANY`].
    pub fn of_disk(text: &str) -> Result<Self, String> {
        if text == Self::ANY {
            return Err(format!("no disk can have the class {text}, choose another word"));
        }
        text.parse()
    }
}

fn check(what: &str, text: &str) -> Result<(), String> {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    if text.len() <= BYTES_MAX
        && text.starts_with(is_plain)
        && text.chars().all(|c| is_plain(c) || matches!(c, '.' | '_' | '-'))
    {
        return Ok(());
    }

    let shown: String = text.chars().take(64).collect();
    Err(format!(
        "not {what}: value={shown:?}; use 1 to {BYTES_MAX} small letters, digits, '.', '_' and \
         '-', starting with a letter or digit"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_words_are_names() {
        for good in ["fast", "3", "hdd-7.2k_a", &"x".repeat(32)] {
            assert_eq!(good.parse::<PoolName>().expect(good).as_str(), good);
        }
        for bad in ["", "SSD", "-a", "a b", "a/b", "é", "a\n", &"x".repeat(33)] {
            assert!(bad.parse::<PoolName>().is_err(), "{bad}");
        }
        assert!(DiskClass::of_disk("any").is_err() && DiskClass::of_disk("ssd").is_ok());
    }
}
