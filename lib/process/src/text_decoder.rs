//! The one decoder of files that people type or paste: configs, tables, tokens and keys.
//!
//! Takes UTF-8, and UTF-16 with a byte order mark; any line ends; and any 8-bit encoding in
//! comments. Errors name the line and never quote it, because it may be a secret. Must not know
//! what a file means, except that `#` begins a comment.

use std::fs::File;
use std::io::{self, BufRead, Read};
use std::path::Path;

/// Largest ordinary file, bytes. Real ones are far smaller, so this refuses a wrong path, such as a
/// disk image, without reading it.
pub const BYTES_MAX: u64 = 1 << 20;
/// Quotes, plain and as word processors write them.
const QUOTES: &str = "\"'“”„‟″‘’«»";
/// Characters that take no room, and come along when text is copied from a web page.
const INVISIBLE: &str = "\u{ad}\u{200b}\u{200e}\u{2060}\u{feff}";
/// What word processors put in place of spaces and hyphens.
const SPACES_AND_DASHES: &str = "\u{a0}\u{202f}\u{2011}–—−";

/// Why a file, or one of its lines, is no text.
#[derive(Debug, thiserror::Error)]
pub enum TextError {
    /// It can not be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// It has more bytes than this.
    #[error("it is too large, is it the right file: limit={0}")]
    TooLarge(u64),
    /// The line with this number has null characters.
    #[error(
        "line {0} has null characters, as in UTF-16 without a byte order mark; save the file as \
         UTF-8"
    )]
    Nulls(usize),
    /// The line with this number has characters that would have to be guessed.
    #[error("line {0} has characters in an unknown encoding; save the file as UTF-8")]
    Encoding(usize),
}

impl TextError {
    /// Whether there is no such file.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == io::ErrorKind::NotFound)
    }
}

/// A decoded file, some of whose lines may be unreadable.
#[derive(Default)]
pub struct Text(Vec<Line>);

struct Line {
    text: String,
    /// Whether characters outside of its comment were guessed.
    is_guessed: bool,
}

/// Reads a file of which every line must be readable. Lines end with `\n`.
///
/// # Errors
/// Those of [`Text::read`] and [`Text::whole`].
pub fn read(path: &Path) -> Result<String, TextError> {
    Text::read(path, BYTES_MAX)?.whole()
}

/// Reads up to the first line that is neither empty nor a comment, such as a token. Returns it
/// without the quotes and invisible characters around it; empty if there is none.
///
/// # Errors
/// If the input can not be read, is too large, or is no text.
pub fn first_line(input: impl BufRead) -> Result<String, TextError> {
    let is_around = |c: char| c.is_whitespace() || QUOTES.contains(c) || INVISIBLE.contains(c);
    // Small, because all of it is decoded again after each line.
    let limit = 4096;
    let (mut input, mut bytes) = (input.take(limit + 1), Vec::new());
    // Does not wait for the end of the input, which may be a terminal.
    while input.read_until(b'\n', &mut bytes)? > 0 {
        if bytes.starts_with(b"\xff\xfe") && bytes.len() % 2 == 1 {
            input.by_ref().take(1).read_to_end(&mut bytes)?;
        }
        if input.limit() == 0 {
            return Err(TextError::TooLarge(limit));
        }
        if let Some((_, line)) = Text::decode(&bytes).entries().next() {
            return Ok(line?.trim_matches(is_around).to_owned());
        }
    }
    Ok(String::new())
}

/// Names the first character of a line that looks like a plain one or like none, as a clause for an
/// error message.
pub fn lookalike(line: &str) -> Option<String> {
    let is_lookalike =
        |c: &char| [QUOTES, INVISIBLE, SPACES_AND_DASHES].iter().any(|all| all.contains(*c));
    let found = before_comment(line).chars().filter(|c| !c.is_ascii()).find(is_lookalike)?;
    Some(format!(
        "it has {found:?} (U+{:04X}), type plain quotes, spaces and hyphens",
        u32::from(found)
    ))
}

impl Text {
    /// Reads a file of at most `limit` bytes.
    ///
    /// # Errors
    /// If it can not be read, or is larger.
    pub fn read(path: &Path, limit: u64) -> Result<Self, TextError> {
        let mut bytes = Vec::new();
        File::open(path)?.take(limit + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > limit {
            Err(TextError::TooLarge(limit))
        } else {
            Ok(Self::decode(&bytes))
        }
    }

    /// Decodes the content of a file.
    pub fn decode(bytes: &[u8]) -> Self {
        let utf8 = match bytes {
            [0xff, 0xfe, rest @ ..] => &from_utf16(rest, u16::from_le_bytes),
            [0xfe, 0xff, rest @ ..] => &from_utf16(rest, u16::from_be_bytes),
            // DOS marks the end of a file.
            _ => bytes.strip_suffix(b"\x1a").unwrap_or(bytes),
        };
        let has_line_feeds = utf8.contains(&b'\n');
        let lines = utf8.split(|byte| *byte == b'\n').flat_map(|mut line| {
            // A file that was converted twice has two.
            while has_line_feeds && let Some(shorter) = line.strip_suffix(b"\r") {
                line = shorter;
            }
            line.split(|byte| *byte == b'\r')
        });
        Self(lines.map(Line::decode).collect())
    }

    /// All lines with their comments, separated by `\n`.
    ///
    /// # Errors
    /// The first line that is unreadable.
    pub fn whole(&self) -> Result<String, TextError> {
        let lines = self.0.iter().zip(1..).map(|(line, number)| line.checked(number));
        Ok(lines.collect::<Result<Vec<_>, _>>()?.join("\n"))
    }

    /// The lines that are not empty, with their numbers, and without comments and the space around
    /// them.
    pub fn entries(&self) -> impl Iterator<Item = (usize, Result<&str, TextError>)> {
        let is_space = |c: char| c.is_whitespace() || INVISIBLE.contains(c);
        let lines = self.0.iter().zip(1..).map(move |(line, number)| {
            (number, line.checked(number).map(|line| before_comment(line).trim_matches(is_space)))
        });
        lines.filter(|(_, line)| !matches!(line, Ok("")))
    }
}

impl Line {
    fn decode(bytes: &[u8]) -> Self {
        // Files that were joined have a byte order mark in the middle.
        let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
        let (mut text, mut first_guess) = (String::new(), None);
        for chunk in bytes.utf8_chunks() {
            text.push_str(chunk.valid());
            for byte in chunk.invalid() {
                first_guess.get_or_insert(text.len());
                // As Latin-1.
                text.push(char::from(*byte));
            }
        }
        Self { is_guessed: first_guess.is_some_and(|at| at < before_comment(&text).len()), text }
    }

    fn checked(&self, number: usize) -> Result<&str, TextError> {
        if self.text.contains('\0') {
            return Err(TextError::Nulls(number));
        }
        if self.is_guessed {
            return Err(TextError::Encoding(number));
        }
        Ok(&self.text)
    }
}

/// Converts to UTF-8. What is broken becomes a byte that UTF-8 does not have.
fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Vec<u8> {
    const BROKEN: u8 = 0xff;
    let ((pairs, odd), mut utf8) = (bytes.as_chunks(), Vec::new());
    for decoded in char::decode_utf16(pairs.iter().copied().map(unit)) {
        match decoded {
            Ok(c) => utf8.extend(c.encode_utf8(&mut [0; 4]).bytes()),
            Err(_) => utf8.push(BROKEN),
        }
    }
    utf8.extend(odd.first().map(|_| BROKEN));
    utf8
}

/// A line up to the first `#` that is not in quotes.
fn before_comment(line: &str) -> &str {
    let (mut quote, mut chars) = (None, line.char_indices());
    while let Some((at, c)) = chars.next() {
        match (quote, c) {
            (None, '#') => return &line[..at],
            (None, '"' | '\'') => quote = Some(c),
            (Some('"'), '\\') => _ = chars.next(),
            (Some(open), _) if open == c => quote = None,
            _ => {}
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A text as several editors save it.
    fn saved(text: &str) -> [Vec<u8>; 8] {
        let windows = text.replace('\n', "\r\n");
        let utf16 = |bytes: fn(u16) -> [u8; 2]| {
            format!("\u{feff}{windows}").encode_utf16().flat_map(bytes).collect::<Vec<u8>>()
        };
        [
            text.into(),
            format!("\u{feff}{windows}").into(),
            format!("{windows}\x1a").into(),
            text.replace('\n', "\r").into(),
            text.replace('\n', "\r\r\n").into(),
            text.chars().map(|c| c as u8).collect(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ]
    }

    #[test]
    fn files_of_all_editors_are_the_same_text() {
        let text = "# größer\n\na = 'b#c' # für d\n";
        for bytes in saved(text) {
            let decoded = Text::decode(&bytes);
            assert_eq!(decoded.whole().expect("readable"), text);
            let entries: Vec<_> =
                decoded.entries().map(|(number, line)| (number, line.ok())).collect();
            assert_eq!(entries, [(3, Some("a = 'b#c'"))]);
        }
    }

    #[test]
    fn an_unreadable_line_is_named_and_not_quoted() {
        for (bytes, said) in [
            (&b"a\nsecret = 'gr\xf6\xdfer'\nb"[..], "line 2 has characters"),
            (b"a\nsecret = \"\\\"#\xf6\"\nb", "line 2 has characters"),
            (b"a\nsecret\0\0\nb", "line 2 has null"),
            (b"\xff\xfea\0\n\0\0\xd8\n\0b\0", "line 2 has characters"),
        ] {
            let text = Text::decode(bytes);
            let error = text.whole().expect_err(said).to_string();
            assert!(error.starts_with(said) && !error.contains("secret"), "{error}");
            assert_eq!(
                text.entries().filter_map(|(_, line)| line.ok()).collect::<Vec<_>>(),
                ["a", "b"]
            );
        }
    }

    #[test]
    fn a_token_is_found_without_waiting_for_more() {
        for bytes in saved("# für host2\n\n \"spl1-a\" \n") {
            assert_eq!(first_line(&bytes[..]).expect("reads"), "spl1-a");
        }
        let endless =
            io::BufReader::new("\u{200b}“spl1-a”\u{a0}\n".as_bytes().chain(io::repeat(b'x')));
        assert_eq!(first_line(endless).expect("reads"), "spl1-a");
        assert!(matches!(
            first_line(io::BufReader::new(io::repeat(b'x'))),
            Err(TextError::TooLarge(_))
        ));
        assert_eq!(first_line(io::empty()).expect("reads"), "");
    }
}
