//! A wrapping key is an X25519 key. Its public half is no secret.

use crate::hex::{self, Hex};
use crate::{CryptoError, KeyId};
use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use aws_lc_rs::key_wrap::{AES_256, AesKek};
use std::fmt::{self, Write};
use std::str::FromStr;
use zeroize::Zeroizing;

pub(crate) const KEY_BYTES: usize = 32;
const INFO: &[u8] = b"spline volume key 1";

/// The secret that unwraps volume keys.
pub struct WrappingKey {
    secret: PrivateKey,
    public: PublicKey,
    is_weak: bool,
}

/// What wraps them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PublicKey(pub(crate) [u8; KEY_BYTES]);

impl WrappingKey {
    /// The text of a new random key.
    pub(crate) fn generate_text() -> Result<Zeroizing<String>, CryptoError> {
        let mut bytes = Zeroizing::new([0; KEY_BYTES]);
        aws_lc_rs::rand::fill(&mut bytes[..])?;
        let mut text = Zeroizing::new(String::with_capacity(2 * KEY_BYTES + 1));
        writeln!(text, "{}", Hex(&bytes[..])).map_err(|_| CryptoError)?;
        Ok(text)
    }

    pub(crate) fn generate() -> Result<Self, CryptoError> {
        Self::parse(Self::generate_text()?.as_bytes()).ok_or(CryptoError)
    }

    /// Reads 64 hexadecimal digits, with what editors put around them.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let text = as_ascii(text);
        let digits = text.trim_ascii();
        let mut bytes = Zeroizing::new([0; KEY_BYTES]);
        hex::decode(digits, &mut bytes[..])?;

        let secret = PrivateKey::from_private_key(&X25519, &bytes[..]).ok()?;
        let public = PublicKey(secret.compute_public_key().ok()?.as_ref().try_into().ok()?);
        let is_weak = bytes.iter().all(|byte| *byte == bytes[0]);
        Some(Self { secret, public, is_weak })
    }

    /// Whether it is one repeated byte, which anybody can guess. It loads like any other key,
    /// because volumes may need it.
    pub const fn is_weak(&self) -> bool {
        self.is_weak
    }

    /// Its public half.
    pub const fn public(&self) -> PublicKey {
        self.public
    }

    /// The AES key that this key shares with the owner of `peer`. `sender` is the public half of
    /// whichever of them was made for this one use.
    pub(crate) fn shared(&self, peer: PublicKey, sender: PublicKey) -> Result<AesKek, CryptoError> {
        agree(&self.secret, UnparsedPublicKey::new(&X25519, peer.0), CryptoError, |shared| {
            let mut key = Zeroizing::new([0; KEY_BYTES]);
            let extracted = Salt::new(HKDF_SHA256, &sender.0).extract(shared);
            extracted.expand(&[INFO], HKDF_SHA256)?.fill(&mut key[..])?;
            Ok(AesKek::new(&AES_256, &key[..])?)
        })
    }
}

/// A text in UTF-8 or UTF-16, without the marks of its start and end. What is not ASCII becomes
/// no digit. The buffer never grows, which would leave a copy behind.
fn as_ascii(text: &[u8]) -> Zeroizing<Vec<u8>> {
    const BYTE_ORDER_MARK: u16 = 0xfeff;
    const DOS_END_OF_FILE: &[u8] = b"\x1a";

    let mut ascii = Zeroizing::new(Vec::with_capacity(text.len()));
    let unit_of: fn([u8; 2]) -> u16 = match text {
        [0xff, 0xfe, ..] | [_, 0, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] | [0, ..] => u16::from_be_bytes,
        _ => {
            let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
            ascii.extend_from_slice(text.strip_suffix(DOS_END_OF_FILE).unwrap_or(text));
            return ascii;
        }
    };

    let units = text.as_chunks::<2>().0.iter().copied().map(unit_of);
    let units = units.skip_while(|unit| *unit == BYTE_ORDER_MARK);
    ascii.extend(units.map(|unit| u8::try_from(unit).unwrap_or(u8::MAX)));
    ascii
}

impl fmt::Debug for WrappingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WrappingKey({})", self.public.id())
    }
}

impl PublicKey {
    /// Its fingerprint.
    pub fn id(&self) -> KeyId {
        KeyId::of(&self.0)
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Hex(&self.0).fmt(f)
    }
}

impl FromStr for PublicKey {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut bytes = [0; KEY_BYTES];
        let decoded = hex::decode(text.as_bytes(), &mut bytes).map(|()| Self(bytes));
        decoded.ok_or_else(|| "a public key has 64 hexadecimal digits".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGITS: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

    fn public(text: &[u8]) -> Option<PublicKey> {
        WrappingKey::parse(text).map(|key| key.public())
    }

    fn utf16(text: &str, bytes_of: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes_of).collect()
    }

    #[test]
    fn a_key_is_the_same_however_it_was_saved() {
        let expected = Some(public(DIGITS.as_bytes()).expect("a key"));
        for start in ["", "\u{feff}"] {
            for end in ["", "\n", "\r", " \r\n\r\n"] {
                let text = format!("{start}{DIGITS}{end}");
                assert_eq!(public(text.as_bytes()), expected, "{text:?}");
                assert_eq!(public(&utf16(&text, u16::to_le_bytes)), expected, "{text:?}");
                assert_eq!(public(&utf16(&text, u16::to_be_bytes)), expected, "{text:?}");
            }
        }
        assert_eq!(public(format!("{DIGITS}\r\n\x1a").as_bytes()), expected);

        // The low byte of this letter is the digit 0.
        let other = format!("\u{feff}\u{130}{}", &DIGITS[1..]);
        assert_eq!(public(&utf16(&other, u16::to_le_bytes)), None);
    }

    #[test]
    fn a_key_of_one_repeated_byte_loads_and_is_weak() {
        let is_weak = |text: &str| WrappingKey::parse(text.as_bytes()).expect("a key").is_weak();
        assert!(is_weak(&"00".repeat(KEY_BYTES)) && is_weak(&"a5".repeat(KEY_BYTES)));
        assert!(!is_weak(DIGITS));
    }
}
