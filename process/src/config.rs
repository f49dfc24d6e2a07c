//! Reads the TOML file of a process, and prints a config with every default.
//!
//! Called by each `main.rs` through [`CommonFlags`](crate::CommonFlags). Must not know the fields of any process: their types have
//! `deny_unknown_fields` and `default` themselves.

pub mod address;
pub mod duration;
pub mod path;
pub mod size;

use anyhow::Context;
use serde::Serialize;
use serde::de::{DeserializeOwned, Error, Visitor};
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// Largest config file, bytes. Real ones are far smaller, so this refuses a wrong path, such as a disk image, without reading it.
const CONFIG_BYTES_MAX: u64 = 1 << 20;
/// Most characters of a line that an error message quotes.
const LINE_CHARS_MAX: usize = 120;
/// Characters that word processors put in place of quotes and spaces. TOML does not accept them, and they are hard to see.
const LOOKALIKES: [char; 12] =
    ['“', '”', '„', '‟', '″', '‘', '’', '«', '»', '\u{a0}', '\u{202f}', '\u{200b}'];

/// Reads a config file; without a path, the defaults.
///
/// # Errors
/// If the file can not be read, is larger than 1 MiB, does not parse, or holds a key that `T` does not know
/// (`T` must derive `serde(deny_unknown_fields)`); the message names the file and the line.
pub fn load<T: DeserializeOwned + Default>(path: Option<&Path>) -> anyhow::Result<T> {
    let Some(path) = path else { return Ok(T::default()) };
    let shown = path.display();
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(CONFIG_BYTES_MAX + 1).read_to_end(&mut bytes));
    read.with_context(|| format!("can not read the config file: path={shown}"))?;
    anyhow::ensure!(
        bytes.len() as u64 <= CONFIG_BYTES_MAX,
        "config file is too large, is it the right one: path={shown} limit={CONFIG_BYTES_MAX}"
    );
    let mut text = decode(bytes)
        .map_err(|why| anyhow::anyhow!("config file is refused, save it as UTF-8: path={shown} {why}"))?;
    if !text.contains('\n') {
        // Some editors end lines with a carriage return only.
        text = text.replace('\r', "\n");
    }
    toml::from_str(&text).map_err(|error| {
        if has_keys(&text) {
            let before = error.span().map_or(0, |span| text.floor_char_boundary(span.start));
            let (line, why) = (1 + text[..before].matches('\n').count(), error.message());
            // What stands before these words may quote a value.
            let plain = why.rfind(" expected ").or_else(|| why.find("missing field"));
            let why = plain.map_or("check its quotes and its value", |at| why[at..].trim());
            return anyhow::anyhow!(
                "config file is refused: path={shown} line {line}, not shown because the file has keys: {why}"
            );
        }
        let place = error.span().map(|span| place(&text, span.start)).unwrap_or_default();
        let why = error.message().replace('\n', ", ").replace("a sequence", "a list in [ ]");
        anyhow::anyhow!("config file is refused: path={shown}{place}: {why}")
    })
}

/// Whether a file has the keys of a store. Errors go to logs, so they must not quote it.
fn has_keys(text: &str) -> bool {
    let mut lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    lines.any(|line| ["[keys", "access_key", "secret_key"].iter().any(|word| line.contains(word)))
}

/// Decodes the text of a file: UTF-8, or UTF-16 with a byte order mark.
fn decode(bytes: Vec<u8>) -> Result<String, String> {
    let units = |swap: fn([u8; 2]) -> u16| {
        let (pairs, odd) = bytes[2..].as_chunks();
        let units = pairs.iter().copied().map(swap).collect::<Vec<u16>>();
        let text = String::from_utf16(&units).ok().filter(|text| odd.is_empty() && !text.contains('\0'));
        text.ok_or_else(|| "cause=\"broken UTF-16\"".to_owned())
    };
    match bytes.as_slice() {
        [0xff, 0xfe, ..] => return units(u16::from_le_bytes),
        [0xfe, 0xff, ..] => return units(u16::from_be_bytes),
        _ if bytes.contains(&0) => return Err("cause=\"null characters, as in UTF-16\"".to_owned()),
        _ => {}
    }
    let text = String::from_utf8(bytes).map_err(|error| {
        let good = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        format!("line={}", 1 + good.iter().filter(|byte| **byte == b'\n').count())
    })?;
    Ok(text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text))
}

/// Describes where a file is wrong: the line with its text, which includes the key, and a lookalike character if there is one.
fn place(text: &str, at: usize) -> String {
    let at = text.floor_char_boundary(at);
    let start = text[..at].rfind('\n').map_or(0, |end| end + 1);
    let line = text[start..].lines().next().unwrap_or_default().trim();
    let number = 1 + text[..start].matches('\n').count();
    let shown: String = line.chars().take(LINE_CHARS_MAX).collect();
    let lookalike = line.chars().find(|c| LOOKALIKES.contains(c)).map(|found| {
        format!(", which has {found:?} (U+{:04X}), TOML knows plain quotes and spaces only", u32::from(found))
    });
    format!(" line {number}, `{shown}`{}", lookalike.unwrap_or_default())
}

/// For serde: a value that may be text or a number.
struct TextOrNumber<P, N> {
    expected: &'static str,
    text: P,
    number: N,
}

impl<T, P, N> Visitor<'_> for TextOrNumber<P, N>
where
    P: FnOnce(&str) -> Result<T, String>,
    N: FnOnce(u64) -> Result<T, String>,
{
    type Value = T;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.expected)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<T, E> {
        (self.text)(text).map_err(E::custom)
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<T, E> {
        (self.number)(number).map_err(E::custom)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<T, E> {
        match u64::try_from(number) {
            Ok(number) => self.visit_u64(number),
            Err(_) => Err(E::invalid_value(serde::de::Unexpected::Signed(number), &self)),
        }
    }
}

/// The config as TOML, with every default. This is the output of `--print-config`, and a valid config file.
///
/// # Errors
/// If TOML can not represent the config, which is a defect of its type.
pub fn print<T: Serialize>(config: &T) -> anyhow::Result<String> {
    toml::to_string_pretty(config).context("config can not be written as toml")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;
    use std::time::Duration;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    struct Example {
        listen: String,
        #[serde(with = "duration")]
        lease: Duration,
    }

    impl Default for Example {
        fn default() -> Self {
            Self { listen: "127.0.0.1:1".into(), lease: Duration::from_secs(10) }
        }
    }

    fn write(text: impl AsRef<[u8]>) -> (tempfile::TempDir, std::path::PathBuf) {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("x.toml");
        std::fs::write(&path, text).expect("writes");
        (dir, path)
    }

    #[test]
    fn what_is_printed_is_read_back() {
        let example = Example { listen: "[::1]:9".into(), lease: Duration::from_millis(1500) };
        let (_dir, path) = write(print(&example).expect("prints"));
        assert_eq!(load::<Example>(Some(&path)).expect("loads"), example);
        assert_eq!(load::<Example>(None).expect("defaults"), Example::default());
    }

    #[test]
    fn an_unknown_key_is_refused_with_its_line() {
        let (_dir, path) = write("listen = \"a\"\nlisten_adress = \"b\"\n");
        let message = format!("{:#}", load::<Example>(Some(&path)).expect_err("refused"));
        assert!(message.contains("line 2"), "{message}");
        assert!(message.contains("listen_adress"), "{message}");
        assert!(message.contains("x.toml"), "{message}");
    }

    #[test]
    fn a_huge_or_missing_file_is_refused() {
        let (dir, path) = write("#".repeat(CONFIG_BYTES_MAX as usize + 1));
        assert!(format!("{:#}", load::<Example>(Some(&path)).expect_err("refused")).contains("too large"));
        assert!(load::<Example>(Some(&dir.path().join("none"))).is_err());
    }

    #[test]
    fn files_of_all_editors_are_read_or_told_what_is_wrong() {
        let plain = "# größer\r\nlisten = \"a\"\r\n";
        let utf16 = |to_bytes: fn(u16) -> [u8; 2]| {
            std::iter::once(0xfeff).chain(plain.encode_utf16()).flat_map(to_bytes).collect::<Vec<u8>>()
        };
        let marked = [b"\xef\xbb\xbf", plain.as_bytes()].concat();
        let returns = plain.replace('\n', "").into_bytes();
        for file in [plain.into(), marked, returns, utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            let (_dir, path) = write(file);
            assert_eq!(load::<Example>(Some(&path)).expect("reads").listen, "a");
        }
        let refused = |file: &[u8]| {
            let (_dir, path) = write(file);
            format!("{:#}", load::<Example>(Some(&path)).expect_err("refused"))
        };
        assert!(refused(b"# a\n# gr\xf6\xdfer\n").ends_with("line=2"));
        assert!(refused(b"#\0 \0a\0").contains("UTF-16"));
        assert!(refused("lease = \"1s\"\nlisten = “a”\n".as_bytes()).contains("U+201C"));
        assert!(refused("listen\u{a0}= \"a\"\n".as_bytes()).contains("U+00A0"));
    }
}
