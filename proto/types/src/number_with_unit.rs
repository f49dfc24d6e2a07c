//! Numbers with a unit after them, as people write them.
//!
//! Called by [`crate::duration`] and `crate::size`. Must not know any unit.

/// Most digits after the decimal point. Nobody needs more.
const FRACTION_MAX: usize = 9;

/// A number, whole or with a fraction.
#[derive(Clone, Copy)]
pub(crate) struct Number {
    digits: u128,
    /// The power of ten that the digits are divided by.
    scale: u128,
}

impl Number {
    /// Reads the number at the start of a text. Returns it and the rest of the text, without
    /// leading spaces.
    pub(crate) fn read(text: &str) -> Option<(Self, &str)> {
        let digits_of = |text: &str| text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        let text = text.strip_prefix('+').unwrap_or(text);
        let (whole, rest) = text.split_at(digits_of(text));
        let whole = u128::from(whole.parse::<u64>().ok()?);
        let Some(rest) = rest.strip_prefix('.') else {
            return Some((Self { digits: whole, scale: 1 }, rest.trim_start()));
        };
        let (fraction, rest) = rest.split_at(digits_of(rest));
        if fraction.len() > FRACTION_MAX {
            return None;
        }
        let scale = 10u128.pow(fraction.len() as u32);
        Some((
            Self { digits: whole * scale + fraction.parse::<u128>().ok()?, scale },
            rest.trim_start(),
        ))
    }

    /// Multiplies the number by `parts`. Rounded up.
    pub(crate) fn times(self, parts: u64) -> Option<u128> {
        Some(self.digits.checked_mul(parts.into())?.div_ceil(self.scale))
    }

    /// Like [`Self::times`], but returns `None` if the result would have to be rounded.
    pub(crate) fn times_exactly(self, parts: u64) -> Option<u128> {
        self.times(parts).filter(|_| (self.digits * u128::from(parts)).is_multiple_of(self.scale))
    }
}
