//! The proleptic Gregorian calendar, and the ranges of dates and timestamps.

use std::ops::Range;

use crate::error::{Result, error};

// Lengths in microseconds.
pub const SECOND: i64 = 1_000_000;
pub const MINUTE: i64 = 60 * SECOND;
pub const HOUR: i64 = 60 * MINUTE;
pub const DAY: i64 = 24 * HOUR;

/// The Julian day number of 1970-01-01.
pub const JULIAN_DAY_OF_EPOCH: i64 = 2_440_588;
/// The number of days in 400 years, after which dates and weekdays repeat.
pub(super) const CYCLE_DAYS: i64 = 146_097;
/// The number of days from 0000-01-01 to 1970-01-01.
const DAYS_BEFORE_EPOCH: i64 = 719_528;

/// From 4714-11-24 BC to 5874897-12-31.
const DATES: Range<i64> = -JULIAN_DAY_OF_EPOCH..2_145_042_906;
/// From 4714-11-24 BC to 294247-01-10. PostgreSQL counts from 2000 instead of 1970, and so reaches 30 years further.
const TIMESTAMPS: Range<i64> = -JULIAN_DAY_OF_EPOCH * DAY..i64::MAX;

pub const MONTH_NAMES: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];
pub const WEEKDAY_NAMES: [&str; 7] = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];

pub const fn is_finite_date(days: i32) -> bool {
    !matches!(days, i32::MIN | i32::MAX)
}

pub const fn is_finite_timestamp(micros: i64) -> bool {
    !matches!(micros, i64::MIN | i64::MAX)
}

/// Returns `days` as a finite `date`, or fails with SQLSTATE 22008.
pub fn checked_date(days: i64) -> Result<i32> {
    let date = i32::try_from(days).ok().filter(|_| DATES.contains(&days));
    date.ok_or_else(|| error!(DATETIME_FIELD_OVERFLOW, "date out of range"))
}

/// Returns `micros` as a finite `timestamp`, or fails with SQLSTATE 22008.
pub fn checked_timestamp(micros: i128) -> Result<i64> {
    let timestamp = i64::try_from(micros).ok().filter(|micros| TIMESTAMPS.contains(micros));
    timestamp.ok_or_else(|| error!(DATETIME_FIELD_OVERFLOW, "timestamp out of range"))
}

/// A calendar date. Year 0 is 1 BC, and months and days count from 1. Nothing overflows for years of up to 48 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Date {
    pub year: i64,
    pub month: i64,
    pub day: i64,
}

impl Date {
    pub const fn new_year(year: i64) -> Self {
        Self { year, month: 1, day: 1 }
    }

    /// Returns the date that is `days` after 1970-01-01.
    pub fn from_days(days: i64) -> Self {
        // The estimate from the average length of a year is off by at most one.
        let latest = ((days + DAYS_BEFORE_EPOCH) * 400).div_euclid(CYCLE_DAYS) + 1;
        let year = (latest - 1..=latest).rfind(|year| Self::new_year(*year).days() <= days).unwrap_or(latest - 2);
        let mut date = Self { year, month: 1, day: days - Self::new_year(year).days() + 1 };
        while date.day > date.month_length() {
            date.day -= date.month_length();
            date.month += 1;
        }
        date
    }

    /// Returns the number of days since 1970-01-01.
    pub fn days(self) -> i64 {
        let multiples_before = |n: i64| (self.year + n - 1).div_euclid(n);
        let leap_days = multiples_before(4) - multiples_before(100) + multiples_before(400);
        self.year * 365 + leap_days + self.day_of_year() - 1 - DAYS_BEFORE_EPOCH
    }

    pub fn day_of_year(self) -> i64 {
        (1..self.month).map(|month| Self { month, ..self }.month_length()).sum::<i64>() + self.day
    }

    pub const fn month_length(self) -> i64 {
        match self.month {
            2 if self.year % 4 == 0 && (self.year % 100 != 0 || self.year % 400 == 0) => 29,
            2 => 28,
            4 | 6 | 9 | 11 => 30,
            _ => 31,
        }
    }

    pub fn is_valid(self) -> bool {
        (1..=12).contains(&self.month) && (1..=self.month_length()).contains(&self.day)
    }

    /// Moves by whole months. A day that the new month lacks becomes its last day.
    pub(crate) fn add_months(self, months: i64) -> Self {
        let total = self.year * 12 + self.month - 1 + months;
        let moved = Self { year: total.div_euclid(12), month: total.rem_euclid(12) + 1, day: self.day };
        Self { day: self.day.min(moved.month_length()), ..moved }
    }

    /// Returns the year as it is written before AD or BC.
    pub const fn year_of_era(self) -> i64 {
        if self.year > 0 { self.year } else { 1 - self.year }
    }

    /// Returns the number of the period of `years`, such as the century. It counts from 1, or from -1 before Christ.
    pub const fn period(self, years: i64) -> i64 {
        let number = (self.year_of_era() + years - 1) / years;
        if self.year > 0 { number } else { -number }
    }
}

/// A reading of a calendar and a clock, in no particular time zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Local {
    /// Days since 1970-01-01.
    pub days: i64,
    /// Microseconds since midnight.
    pub time: i64,
}

impl Local {
    /// Returns the reading at a finite timestamp, in a zone that is `offset` seconds east of UTC.
    pub const fn at(micros: i64, offset: i64) -> Self {
        let time = micros.rem_euclid(DAY) + offset * SECOND;
        Self { days: micros.div_euclid(DAY) + time.div_euclid(DAY), time: time.rem_euclid(DAY) }
    }

    pub(crate) fn micros(self) -> i128 {
        i128::from(self.days) * i128::from(DAY) + i128::from(self.time)
    }

    pub fn date(self) -> Date {
        Date::from_days(self.days)
    }

    /// Returns 0 for Sunday to 6 for Saturday.
    pub const fn weekday(self) -> i64 {
        (self.days + 4).rem_euclid(7)
    }

    /// Returns 1 for Monday to 7 for Sunday.
    pub const fn iso_weekday(self) -> i64 {
        (self.days + 3).rem_euclid(7) + 1
    }

    /// Returns the ISO 8601 year and week. A week belongs to the year of its Thursday.
    pub fn iso_week(self) -> (i64, i64) {
        let thursday = Date::from_days(self.days + 4 - self.iso_weekday());
        (thursday.year, (thursday.day_of_year() + 6) / 7)
    }
}
