//! Sizes as Kubernetes writes them. Pure.

const BINARY: [&str; 6] = ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];

/// Reads a quantity as the API server writes it: a whole number and a suffix. Rounds up.
pub(super) fn bytes(text: &str) -> Option<i64> {
    let (digits, suffix) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let power = |units: [&str; 6]| Some(units.iter().position(|it| *it == suffix)? as i32 + 1);
    let (base, exponent): (u128, i32) = if let Some(n) = power(BINARY) {
        (1024, n)
    } else if let Some(n) = power(["k", "M", "G", "T", "P", "E"]) {
        (1000, n)
    } else {
        match suffix {
            "" => (1, 0),
            "m" => (10, -3),
            "u" => (10, -6),
            "n" => (10, -9),
            _ => (10, suffix.strip_prefix(['e', 'E'])?.parse().ok()?),
        }
    };

    let (number, factor) =
        (digits.parse::<u128>().ok()?, base.checked_pow(exponent.unsigned_abs())?);
    let bytes = if exponent < 0 { number.div_ceil(factor) } else { number.checked_mul(factor)? };
    bytes.try_into().ok()
}

/// Writes bytes with the largest suffix that is exact, because `kubectl` shows what it was given.
pub(super) fn text(bytes: i64) -> String {
    let power = (bytes.trailing_zeros() as usize / 10).min(BINARY.len());
    match power.checked_sub(1) {
        Some(at) => format!("{}{}", bytes >> (10 * power), BINARY[at]),
        None => bytes.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_written_for_people() {
        assert_eq!([0, 512, 1536 << 20, 1 << 40].map(text), ["0Ei", "512", "1536Mi", "1Ti"]);
    }

    #[test]
    fn quantities_are_read_as_kubernetes_means_them() {
        for (text, expected) in [
            ("4096", 4096),
            ("10Gi", 10 << 30),
            ("10G", 10_000_000_000),
            ("1E", 1_000_000_000_000_000_000),
            ("12e6", 12_000_000),
            // 1.1Gi.
            ("1181116006400m", 1_181_116_007),
        ] {
            assert_eq!(bytes(text), Some(expected), "{text}");
        }
        for text in ["", "Gi", "-1", "1GB", "9Ei", "1e999"] {
            assert_eq!(bytes(text), None, "{text}");
        }
    }
}
