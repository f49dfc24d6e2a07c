//! Sizes as people write them, in the same form everywhere: in config files and flags.
//!
//! | written | means |
//! |---|---|
//! | `4096`, `4096 B`, `4096 bytes` | 4096 bytes |
//! | `10G`, `10 g`, `10GB`, `10Gi`, `10GiB` | 10 times 1024³ bytes, as in qemu-img and lvcreate |
//! | `1.5T` | 1536G |
//! | `1.1G` | 1127M: a fraction is rounded up to the next smaller unit |
//!
//! Units are powers of 1024, however they are written: `GB` is never 1000³ bytes. There are K, M,
//! G, T, P and E.

use crate::number_with_unit::Number;
use std::fmt;
use std::str::FromStr;

/// A number of bytes that people write or read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct ByteSize(pub u64);

const UNITS: [(&str, u32); 6] = [("K", 10), ("M", 20), ("G", 30), ("T", 40), ("P", 50), ("E", 60)];

impl ByteSize {
    /// Rounded up to whole GiB, as the argument of a command that is advised.
    pub fn advised(self) -> String {
        format!("{}G", self.0.div_ceil(1 << 30))
    }
}

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        bytes(text).map(Self).ok_or_else(|| {
            format!(
                "not a size: value={text:?}; write a number with K, M, G or T, such as 10G or \
                 512MiB"
            )
        })
    }
}

fn bytes(text: &str) -> Option<u64> {
    let (number, unit) = Number::read(text.trim())?;
    let unit = unit.to_ascii_uppercase();
    if matches!(unit.as_str(), "" | "B" | "BYTE" | "BYTES") {
        return number.times_exactly(1)?.try_into().ok();
    }
    let letter =
        ["IB", "I", "B"].into_iter().find_map(|end| unit.strip_suffix(end)).unwrap_or(&unit);
    let (_, shift) = UNITS.iter().find(|(name, _)| *name == letter)?;
    u64::try_from(number.times(1024)?).ok()?.checked_mul(1 << (shift - 10))
}

impl fmt::Display for ByteSize {
    /// The largest unit with at most one decimal: `10 GiB`, `1.5 MiB`, `512 B`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (unit, shift) in UNITS.iter().rev() {
            let one = 1u64 << shift;
            if self.0 >= one {
                let tenths = (u128::from(self.0) * 10 / u128::from(one)) as u64;
                return match tenths % 10 {
                    0 => write!(f, "{} {unit}iB", tenths / 10),
                    tenth => write!(f, "{}.{tenth} {unit}iB", tenths / 10),
                };
            }
        }
        write!(f, "{} B", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All accepted forms, in bytes.
    const READ: [(&str, u64); 29] = [
        ("0", 0),
        ("4096", 4096),
        ("4096B", 4096),
        ("4096 bytes", 4096),
        ("7k", 7 << 10),
        ("7kB", 7 << 10),
        ("7kib", 7 << 10),
        ("512M", 512 << 20),
        ("512m", 512 << 20),
        ("512MB", 512 << 20),
        ("512Mi", 512 << 20),
        ("512MiB", 512 << 20),
        ("10G", 10 << 30),
        ("10g", 10 << 30),
        ("10GB", 10 << 30),
        ("10Gi", 10 << 30),
        ("10GiB", 10 << 30),
        ("10 G", 10 << 30),
        ("10 gb", 10 << 30),
        (" 10 GiB ", 10 << 30),
        ("+10G", 10 << 30),
        ("1 tb", 1 << 40),
        ("1.5T", 3 << 39),
        ("1.1G", 1127 << 20),
        ("0.5K", 512),
        ("1P", 1 << 50),
        ("15E", 15 << 60),
        ("15.9EiB", 16282 << 50),
        ("18446744073709551615", u64::MAX),
    ];
    const REFUSED: [&str; 16] = [
        "",
        "G",
        "-1G",
        "1.5",
        "1,5G",
        "1.G",
        ".5G",
        "10X",
        "10iB",
        "10i",
        "1 G B",
        "10G5M",
        "16E",
        "lots",
        "18446744073709551616",
        "18446744073709551615.5K",
    ];

    #[test]
    fn sizes_as_people_write_them() {
        for (text, bytes) in READ {
            assert_eq!(text.parse::<ByteSize>().map(|size| size.0), Ok(bytes), "{text}");
        }
        for text in REFUSED {
            assert!(text.parse::<ByteSize>().is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_as_people_read_them() {
        assert_eq!(ByteSize(10 << 30).to_string(), "10 GiB");
        assert_eq!(ByteSize(3 << 19).to_string(), "1.5 MiB");
        assert_eq!(ByteSize(512).to_string(), "512 B");
    }
}
