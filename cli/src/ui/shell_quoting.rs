//! Quotes words for a POSIX shell, for command lines that people copy.
//!
//! Called by code that prints such lines. Pure.

/// Returns the text as one word.
pub(crate) fn quoted(text: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "_-./:@%+=,".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', "'\\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted_for_the_shell() {
        for text in ["/srv/dev", "/srv/a b", "/it's/$HOME/`x`/\"y\"", "", "*"] {
            let said = std::process::Command::new("sh")
                .args(["-c", &format!("printf %s {}", quoted(text))])
                .output();
            assert_eq!(String::from_utf8_lossy(&said.expect("runs").stdout), text);
        }
        assert_eq!(quoted("/srv/dev"), "/srv/dev");
    }
}
