//! The rule of a schedule, such as `every day at 02:00 keep 7 daily 4 weekly`: when it runs, and what it keeps.
//!
//! Called by [`crate::tasks`]. Its text is part of the tables. Has no side effects. Times are milliseconds since 1970, in UTC.
//! Must never know: what a schedule makes.

use chrono::{DateTime, Datelike, Timelike};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

const SECOND: u64 = 1000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const WEEK: u64 = 7 * DAY;
/// A longer interval is most likely a slip.
const INTERVAL_MAX: u64 = 366 * DAY;
const UNITS: [(&str, u64); 5] =
    [("week", WEEK), ("day", DAY), ("hour", HOUR), ("minute", MINUTE), ("second", SECOND)];
const WEEKDAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
/// Intervals and weeks count from the Monday before 1970, which began with a Thursday.
const SINCE_MONDAY: u64 = 3 * DAY;

/// A stretch of time of which the newest is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Period {
    Last,
    Hourly,
    Daily,
    Weekly,
    Monthly,
    Yearly,
}

impl Period {
    const ALL: [Self; 6] = [Self::Last, Self::Hourly, Self::Daily, Self::Weekly, Self::Monthly, Self::Yearly];

    const fn name(self) -> &'static str {
        match self {
            Self::Last => "last",
            Self::Hourly => "hourly",
            Self::Daily => "daily",
            Self::Weekly => "weekly",
            Self::Monthly => "monthly",
            Self::Yearly => "yearly",
        }
    }

    /// The number of the period that contains the time; `None` if nothing shares a period.
    fn of(self, time: u64) -> Option<u64> {
        let date = calendar(time);
        let year = u64::from(date.year().unsigned_abs());
        match self {
            Self::Last => None,
            Self::Hourly => Some(time / HOUR),
            Self::Daily => Some(time / DAY),
            Self::Weekly => Some(time.saturating_add(SINCE_MONDAY) / WEEK),
            Self::Monthly => Some(12 * year + u64::from(date.month0())),
            Self::Yearly => Some(year),
        }
    }
}

/// When a schedule runs, and what it keeps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    interval: u64,
    /// From the start of an interval to its run.
    offset: u64,
    keep: BTreeMap<Period, u16>,
}

impl Rule {
    /// The first run after `time`.
    pub fn next_after(&self, time: u64) -> u64 {
        time + self.interval - (time + SINCE_MONDAY + self.interval - self.offset) % self.interval
    }

    /// How many it keeps at most.
    pub fn most_kept(&self) -> usize {
        self.keep.values().copied().map(usize::from).sum()
    }

    /// Of things with their times, the oldest first, those that are not kept. Only periods that have one count, so the passing of time
    /// alone expires nothing. The last one is always kept.
    pub fn expired<T>(&self, made: Vec<(u64, T)>) -> Vec<T> {
        let mut kept = BTreeSet::new();
        for (period, count) in &self.keep {
            let mut seen = BTreeSet::new();
            let newest = (0..made.len())
                .rev()
                .filter(|index| period.of(made[*index].0).is_none_or(|number| seen.insert(number)));
            kept.extend(newest.take(usize::from(*count)));
        }
        let expired = made.into_iter().enumerate().filter(|(index, _)| !kept.contains(index));
        expired.map(|(_, (_, thing))| thing).collect()
    }
}

/// The name of what a schedule makes at this time, such as `auto-20261225-020000`.
pub fn name_at(time: u64) -> String {
    let at = calendar(time);
    let date = format!("{:04}{:02}{:02}", at.year(), at.month(), at.day());
    format!("auto-{date}-{:02}{:02}{:02}", at.hour(), at.minute(), at.second())
}

fn calendar(time: u64) -> DateTime<chrono::Utc> {
    i64::try_from(time).ok().and_then(DateTime::from_timestamp_millis).unwrap_or_default()
}

impl FromStr for Rule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let lower = text.to_ascii_lowercase().replace(',', " ");
        // Taken for minutes, a month would expire the whole history at once.
        let parsed = match text.split([' ', ',']).any(|word| word.trim_start_matches(char::is_numeric) == "M")
        {
            true => Err("M could mean minutes or months, write m or 30d"),
            false => parse(&lower.split_whitespace().collect::<Vec<_>>()),
        };
        parsed.map_err(|why| {
            format!(
                "{why}: schedule={:?}; write it like \"every 1h keep 24 hourly 7 daily\", \"every day at 02:00 keep 7\", or \"off\"",
                text.chars().take(128).collect::<String>()
            )
        })
    }
}

fn parse(words: &[&str]) -> Result<Rule, &'static str> {
    let ["every", words @ ..] = words else { return Err("a schedule begins with \"every\"") };
    let (when, keep) = words.split_at(words.iter().position(|word| *word == "keep").unwrap_or(words.len()));
    let (every, at) = when.split_at(when.iter().position(|word| *word == "at").unwrap_or(when.len()));
    let (interval, day) = match WEEKDAYS.iter().position(|day| every == [*day]) {
        Some(day) => (WEEK, day as u64 * DAY),
        None => (interval(every)?, 0),
    };
    let time = match at {
        [] => Some(0),
        _ if !interval.is_multiple_of(DAY) => return Err("\"at\" needs an interval of whole days"),
        [_, time] | [_, time, "utc"] => time_of_day(time),
        _ => None,
    };
    let time = time.ok_or("\"at\" takes a time from 00:00 to 23:59, in UTC")?;
    Ok(Rule { interval, offset: day + time, keep: counts(keep.get(1..).unwrap_or_default())? })
}

fn interval(words: &[&str]) -> Result<u64, &'static str> {
    const WRONG: &str = "\"every\" takes an interval such as 30s, 15m, 1h, 2d or 1w, or a day of the week";
    let (count, unit) = match words {
        [word] => word.split_at(word.find(|c: char| !c.is_ascii_digit()).ok_or(WRONG)?),
        [count, unit] => (*count, *unit),
        _ => return Err(WRONG),
    };
    let count: u32 = if count.is_empty() { 1 } else { count.parse().map_err(|_| WRONG)? };
    let is_meant = |name: &str| name.starts_with(unit) || unit.strip_suffix('s') == Some(name);
    let (_, length) = UNITS.into_iter().find(|(name, _)| is_meant(name)).ok_or(WRONG)?;
    Some(u64::from(count) * length)
        .filter(|interval| (SECOND..=INTERVAL_MAX).contains(interval))
        .ok_or("the interval must be from 1s to 366d")
}

fn time_of_day(text: &str) -> Option<u64> {
    let (hour, minute) = text.split_once(':').filter(|(_, minute)| minute.len() == 2)?;
    let (hour, minute): (u64, u64) = (hour.parse().ok()?, minute.parse().ok()?);
    (hour < 24 && minute < 60).then(|| hour * HOUR + minute * MINUTE)
}

fn counts(words: &[&str]) -> Result<BTreeMap<Period, u16>, &'static str> {
    const WRONG: &str =
        "\"keep\" takes counts from 1 on, each followed by last, hourly, daily, weekly, monthly or yearly";
    let words = match words {
        [] => return Err("a schedule must say how many to keep"),
        [count] | ["last", count] => &[*count, "last"],
        words => words,
    };
    let mut counts = BTreeMap::new();
    for pair in words.chunks(2) {
        let [count, name] = pair else { return Err(WRONG) };
        let count = count.parse().ok().filter(|count| *count > 0).ok_or(WRONG)?;
        let period = Period::ALL.into_iter().find(|period| period.name() == *name).ok_or(WRONG)?;
        if counts.insert(period, count).is_some() {
            return Err("\"keep\" names a period twice");
        }
    }
    Ok(counts)
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = UNITS.into_iter().find(|(_, length)| self.interval.is_multiple_of(*length));
        let (name, length) = unit.ok_or(fmt::Error)?;
        match self.interval {
            WEEK => write!(f, "every {}", WEEKDAYS[(self.offset / DAY) as usize])?,
            DAY => f.write_str("every day")?,
            interval => write!(f, "every {}{}", interval / length, &name[..1])?,
        }
        if length >= DAY {
            write!(f, " at {:02}:{:02}", self.offset % DAY / HOUR, self.offset % HOUR / MINUTE)?;
        }
        f.write_str(" keep")?;
        self.keep.iter().try_for_each(|(period, count)| write!(f, " {count} {}", period.name()))
    }
}

#[cfg(test)]
mod tests;
