//! Collects the longest waits of clients for each kind of fault. They are only reported, because
//! the machine may be slow.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Write;
use std::time::Duration;

/// The waits of one kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Waits {
    rounds: u32,
    longest: Duration,
    total: Duration,
}

/// Longest waits by kind of fault.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Stalls(BTreeMap<&'static str, Waits>);

impl Stalls {
    /// Adds a round with this kind of fault, in which the longest wait of a client was `longest`.
    pub fn add(&mut self, kind: &'static str, longest: Duration) {
        let waits = self.0.entry(kind).or_default();
        waits.rounds += 1;
        waits.longest = waits.longest.max(longest);
        waits.total += longest;
    }

    /// Prints the table. Not with a macro, because the test harness would hide the table of a
    /// successful test.
    pub fn print(&self) {
        let _ = write!(std::io::stderr(), "\n{self}");
    }
}

impl fmt::Display for Stalls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<34} {:>6} {:>13} {:>10}", "fault", "rounds", "longest stall", "mean")?;
        for (kind, waits) in &self.0 {
            let mean = waits.total / waits.rounds.max(1);
            writeln!(
                f,
                "{kind:<34} {:>6} {:>11.3} s {:>8.3} s",
                waits.rounds,
                waits.longest.as_secs_f64(),
                mean.as_secs_f64()
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_of_each_kind_is_told() {
        let mut stalls = Stalls::default();
        stalls.add("gateway", Duration::from_millis(1500));
        stalls.add("gateway", Duration::from_millis(500));
        let text = stalls.to_string();
        let line = text.lines().nth(1).expect("a line");
        assert_eq!(
            line.split_whitespace().collect::<Vec<_>>(),
            ["gateway", "2", "1.500", "s", "1.000", "s"]
        );
    }
}
