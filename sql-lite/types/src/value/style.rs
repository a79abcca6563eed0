//! The settings that choose among the text formats of a type.

/// The settings `DateStyle`, `IntervalStyle` and `bytea_output`. The default is PostgreSQL's.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TextStyle {
    pub date_format: DateFormat,
    pub date_order: DateOrder,
    pub interval: IntervalStyle,
    pub is_bytea_escaped: bool,
}

/// The output format of dates and timestamps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DateFormat {
    /// `1997-12-17 07:37:16-08`
    #[default]
    Iso,
    /// `12/17/1997 07:37:16 PST`
    Sql,
    /// `Wed Dec 17 07:37:16 1997 PST`
    Postgres,
    /// `17.12.1997 07:37:16 PST`
    German,
}

/// The order of the fields in an ambiguous input. `Dmy` also puts the day first in the formats `Sql` and `Postgres`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DateOrder {
    #[default]
    Mdy,
    Dmy,
    Ymd,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum IntervalStyle {
    /// `1 year 2 mons 3 days 04:05:06`
    #[default]
    Postgres,
    /// `@ 1 year 2 mons 3 days 4 hours 5 mins 6 secs`
    PostgresVerbose,
    /// `+1-2 +3 +4:05:06`
    SqlStandard,
    /// `P1Y2M3DT4H5M6S`
    Iso8601,
}

impl TextStyle {
    /// Packs the style into a number, for a pushdown program.
    pub const fn to_number(self) -> usize {
        let dates = self.date_format as usize | (self.date_order as usize) << 2;
        dates | (self.interval as usize) << 4 | (self.is_bytea_escaped as usize) << 6
    }

    /// Reverses [`Self::to_number`].
    pub fn from_number(number: usize) -> Option<Self> {
        use IntervalStyle::{Iso8601, Postgres, PostgresVerbose, SqlStandard};
        Some(Self {
            date_format: [DateFormat::Iso, DateFormat::Sql, DateFormat::Postgres, DateFormat::German][number & 3],
            date_order: *[DateOrder::Mdy, DateOrder::Dmy, DateOrder::Ymd].get(number >> 2 & 3)?,
            interval: [Postgres, PostgresVerbose, SqlStandard, Iso8601][number >> 4 & 3],
            is_bytea_escaped: *[false, true].get(number >> 6)?,
        })
    }
}
