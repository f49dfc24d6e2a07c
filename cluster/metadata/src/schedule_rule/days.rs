//! The days on which a schedule runs.

use jiff::civil::{Date, date};
use std::collections::BTreeSet;
use std::fmt;

pub(super) const WEEKDAYS: [&str; 7] =
    ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
pub(super) const ORDINALS: [&str; 4] = ["first", "second", "third", "fourth"];

/// Some days of the week; bit 0 is Monday.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Weekdays(u8);

impl Weekdays {
    pub(super) const MONDAY: Self = Self(1);

    /// Adds the days from `first` to `last`, also over the end of the week.
    pub(super) fn add(&mut self, first: usize, last: usize) {
        (0..=(last + 7 - first) % 7).for_each(|step| self.0 |= 1 << ((first + step) % 7));
    }

    pub(super) const fn count(self) -> u32 {
        self.0.count_ones()
    }

    const fn contain(self, day: usize) -> bool {
        self.0 & (1 << day) != 0
    }
}

/// A day that every month has. Weekdays are indexes of [`WEEKDAYS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MonthDay {
    /// In a shorter month, its last day.
    Number(i8),
    /// An index of [`ORDINALS`], and a weekday.
    Nth(usize, usize),
    Last(usize),
}

impl MonthDay {
    fn is(self, date: Date) -> bool {
        let (day, length) = (date.day(), date.days_in_month());
        match self {
            Self::Number(number) => day == number.min(length),
            Self::Nth(nth, wanted) => weekday(date) == wanted && (day as usize - 1) / 7 == nth,
            Self::Last(wanted) => weekday(date) == wanted && day + 7 > length,
        }
    }
}

/// Each number says in every how many days, weeks or months.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Days {
    /// Not of whole weeks.
    Every(i64),
    Weeks(i64, Weekdays),
    Months(i64, BTreeSet<MonthDay>),
}

impl Days {
    pub(super) fn contain(&self, date: Date) -> bool {
        match self {
            Self::Every(count) => day_number(date) % count == 0,
            Self::Weeks(count, days) => {
                days.contain(weekday(date)) && day_number(date) / 7 % count == 0
            }
            Self::Months(count, days) => {
                month_number(date) % count == 0 && days.iter().any(|day| day.is(date))
            }
        }
    }
}

/// Counted from the Monday before 1970.
pub(super) fn day_number(day: Date) -> i64 {
    day.duration_since(date(1969, 12, 29)).as_hours() / 24
}

pub(super) fn month_number(date: Date) -> i64 {
    12 * i64::from(date.year() - 1970) + i64::from(date.month() - 1)
}

fn weekday(date: Date) -> usize {
    date.weekday().to_monday_zero_offset() as usize
}

impl fmt::Display for Weekdays {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let days = (0..7).filter(|day| self.contain(*day)).map(|day| WEEKDAYS[day]);
        let names: Vec<_> =
            days.map(|name| if self.count() == 1 { name } else { &name[..3] }).collect();
        f.write_str(&names.join(","))
    }
}

impl fmt::Display for MonthDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Number(31) => f.write_str("last day"),
            Self::Number(number) => write!(f, "day {number}"),
            Self::Nth(nth, day) => write!(f, "{} {}", ORDINALS[nth], WEEKDAYS[day]),
            Self::Last(day) => write!(f, "last {}", WEEKDAYS[day]),
        }
    }
}

impl fmt::Display for Days {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Every(1) => f.write_str("day"),
            Self::Every(count) => write!(f, "{count}d"),
            Self::Weeks(1, days) => days.fmt(f),
            Self::Weeks(count, Weekdays::MONDAY) => write!(f, "{count}w"),
            Self::Weeks(count, days) => write!(f, "{count}w on {days}"),
            Self::Months(count, days) => {
                let days = days.iter().map(MonthDay::to_string).collect::<Vec<_>>().join(", ");
                match count {
                    1 => write!(f, "month on {days}"),
                    _ => write!(f, "{count} months on {days}"),
                }
            }
        }
    }
}
