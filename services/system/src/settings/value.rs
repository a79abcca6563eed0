//! The types that a setting can have, and their text formats.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytesize::ByteSize;

/// The type of a setting. Values are stored as text, so `parse` must restore exactly what `format` was given.
pub(super) trait Value: Sized + PartialOrd {
    /// The name of the type, as shown to users.
    const TYPE: &'static str;
    /// What a value looks like, for error messages.
    const EXPECTED: &'static str;

    fn parse(text: &str) -> Option<Self>;
    fn format(&self) -> String;
}

impl Value for bool {
    const TYPE: &'static str = "boolean";
    const EXPECTED: &'static str = "true or false";

    fn parse(text: &str) -> Option<Self> {
        match text.to_ascii_lowercase().as_str() {
            "true" | "on" => Some(true),
            "false" | "off" => Some(false),
            _ => None,
        }
    }

    fn format(&self) -> String {
        self.to_string()
    }
}

impl Value for u32 {
    const TYPE: &'static str = "integer";
    const EXPECTED: &'static str = "a whole number";

    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }

    fn format(&self) -> String {
        self.to_string()
    }
}

impl Value for Duration {
    const TYPE: &'static str = "duration";
    const EXPECTED: &'static str = "a duration such as 90s, 10m or 4h";

    fn parse(text: &str) -> Option<Self> {
        humantime::parse_duration(text).ok()
    }

    /// Uses the largest unit that divides the duration. `humantime` would print 90 days in months of 30.44 days.
    fn format(&self) -> String {
        if self.is_zero() || self.subsec_nanos() != 0 {
            return humantime::format_duration(*self).to_string();
        }
        in_largest_unit(self.as_secs(), &[(86_400, "d"), (3600, "h"), (60, "m")], "s")
    }
}

impl Value for ByteSize {
    const TYPE: &'static str = "size";
    const EXPECTED: &'static str = "a size such as 512KiB or 64MiB";

    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }

    /// Uses the largest unit that divides the size. `ByteSize`'s own format rounds.
    fn format(&self) -> String {
        let units = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1_000_000_000, "GB"), (1_000_000, "MB"), (1 << 10, "KiB")];
        in_largest_unit(self.as_u64(), if self.as_u64() == 0 { &[] } else { &units }, "B")
    }
}

fn in_largest_unit(number: u64, units: &[(u64, &str)], base_unit: &str) -> String {
    match units.iter().find(|(factor, _)| number.is_multiple_of(*factor)) {
        Some((factor, unit)) => format!("{}{unit}", number / factor),
        None => format!("{number}{base_unit}"),
    }
}

pub(super) fn parse<T: Value>(text: &str) -> Result<T, String> {
    T::parse(text.trim()).ok_or_else(|| format!("expected {}", T::EXPECTED))
}

pub(super) fn format_bounds<T: Value>(bounds: &RangeInclusive<T>) -> String {
    format!("{} to {}", bounds.start().format(), bounds.end().format())
}

/// Parses `text`, checks it against `bounds`, and returns it in canonical form.
pub(super) fn validate<T: Value>(text: &str, bounds: Option<RangeInclusive<T>>) -> Result<String, String> {
    let value = parse::<T>(text)?;
    match bounds {
        Some(bounds) if !bounds.contains(&value) => Err(format!("the allowed range is {}", format_bounds(&bounds))),
        _ => Ok(value.format()),
    }
}
