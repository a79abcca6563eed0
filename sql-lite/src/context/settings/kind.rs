//! The types of setting: how their values are parsed and shown.

use std::time::Duration;

use super::Settings;
use super::table::Definition;
use crate::error::{Result, SqlError, error};
use crate::value::parse_bool;

/// Units with their size in the base unit, from the largest to the smallest.
type Units = &'static [(&'static str, f64)];

const TIME_UNITS: Units = &[("d", 864e5), ("h", 36e5), ("min", 6e4), ("s", 1e3), ("ms", 1.0), ("us", 1e-3)];
const MEMORY_UNITS: Units =
    &[("TB", 1_073_741_824.0), ("GB", 1_048_576.0), ("MB", 1024.0), ("kB", 1.0), ("B", 1.0 / 1024.0)];
const KILOBYTES_MIN: i32 = 64;

/// The type of a setting, with the function that stores a parsed value.
pub(super) enum Kind {
    /// Cannot be changed.
    Fixed,
    /// PostgreSQL has other values, but Flotilla implements only the current one.
    Only,
    Bool(fn(&mut Settings, bool)),
    /// An integer between two inclusive bounds.
    Integer(i32, i32, fn(&mut Settings, i32)),
    /// Milliseconds, where zero disables the timeout.
    Timeout(fn(&mut Settings, Option<Duration>)),
    /// Kilobytes, which are stored as bytes.
    Memory(fn(&mut Settings, usize)),
    /// Like `Memory`, where -1 means no limit.
    Limit(fn(&mut Settings, Option<usize>)),
    Enum(&'static [&'static str], fn(&mut Settings, &str)),
    /// The function checks the value, and returns it as it is shown.
    Text(fn(&mut Settings, &str) -> Result<String>),
}

impl Kind {
    /// Returns the `vartype` in `pg_settings`.
    pub(super) const fn type_name(&self) -> &'static str {
        match self {
            Self::Bool(_) => "bool",
            Self::Integer(..) | Self::Timeout(_) | Self::Memory(_) | Self::Limit(_) => "integer",
            Self::Enum(..) => "enum",
            Self::Fixed | Self::Only | Self::Text(_) => "string",
        }
    }

    pub(super) const fn base_unit(&self) -> Option<&'static str> {
        match self {
            Self::Timeout(_) => Some("ms"),
            Self::Memory(_) | Self::Limit(_) => Some("kB"),
            _ => None,
        }
    }

    const fn units(&self) -> Units {
        match self {
            Self::Timeout(_) => TIME_UNITS,
            Self::Memory(_) | Self::Limit(_) => MEMORY_UNITS,
            _ => &[],
        }
    }

    /// Converts a shown value such as `1s` to the form in `pg_settings`.
    pub(super) fn in_base_unit(&self, shown: &str) -> String {
        let number = self.base_unit().and_then(|_| parse_number(shown, self.units()));
        number.map_or_else(|| shown.to_owned(), |number| number.to_string())
    }
}

impl Definition {
    /// Checks a value, stores it in the typed field if there is one, and returns it as `SHOW` prints it.
    pub(super) fn apply(&self, settings: &mut Settings, text: &str) -> Result<String> {
        let name = self.name;
        let number = match self.kind {
            Kind::Fixed => return Err(error!(CANT_CHANGE_RUNTIME_PARAM, "parameter \"{name}\" cannot be changed")),
            Kind::Only => {
                let current = settings.value(self);
                let is_same_bool = parse_bool(text).is_some_and(|value| parse_bool(current) == Some(value));
                if !is_same_bool && !text.eq_ignore_ascii_case(current) {
                    return Err(unsupported_value(name, text));
                }
                return Ok(current.to_owned());
            }
            Kind::Bool(store) => {
                let invalid = || error!(INVALID_PARAMETER_VALUE, "parameter \"{name}\" requires a Boolean value");
                let value = parse_bool(text).ok_or_else(invalid)?;
                store(settings, value);
                return Ok(on_off(value).to_owned());
            }
            Kind::Enum(values, store) => {
                let Some(value) = values.iter().find(|value| value.eq_ignore_ascii_case(text)) else {
                    let hint = format!("Available values: {}.", values.join(", "));
                    return Err(invalid_value(name, text).with_hint(hint));
                };
                store(settings, value);
                return Ok((*value).to_owned());
            }
            Kind::Text(store) => return store(settings, text),
            Kind::Integer(min, max, store) => self.number(text, min, max).inspect(|value| store(settings, *value))?,
            Kind::Timeout(store) => self.number(text, 0, i32::MAX).inspect(|value| {
                store(settings, (*value > 0).then(|| Duration::from_millis(value.unsigned_abs().into())));
            })?,
            Kind::Limit(store) => self.number(text, -1, i32::MAX).inspect(|value| {
                store(settings, usize::try_from(*value).ok().map(|kilobytes| kilobytes.saturating_mul(1024)));
            })?,
            Kind::Memory(store) => self.number(text, KILOBYTES_MIN, i32::MAX).inspect(|value| {
                store(settings, (value.unsigned_abs() as usize).saturating_mul(1024));
            })?,
        };
        Ok(show_number(number, self.kind.units()))
    }

    fn number(&self, text: &str, min: i32, max: i32) -> Result<i32> {
        let name = self.name;
        let value = parse_number(text, self.kind.units()).ok_or_else(|| invalid_value(name, text))?;
        if (min..=max).contains(&value) {
            return Ok(value);
        }
        let unit = self.kind.base_unit().map(|unit| format!(" {unit}")).unwrap_or_default();
        let message = format!("{value}{unit} is outside the valid range for parameter \"{name}\" ({min} .. {max})");
        Err(error!(INVALID_PARAMETER_VALUE, "{message}"))
    }
}

/// Parses a number with an optional unit, and rounds it to the base unit.
fn parse_number(text: &str, units: Units) -> Option<i32> {
    let text = text.trim();
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = &text[digits.len()..];
    let factor = if unit.is_empty() { 1.0 } else { units.iter().find(|(name, _)| *name == unit)?.1 };
    let value = (digits.trim_end().parse::<f64>().ok()? * factor).round_ties_even();
    (f64::from(i32::MIN)..=f64::from(i32::MAX)).contains(&value).then_some(value as i32)
}

/// Shows a number in the largest unit that divides it.
fn show_number(value: i32, units: Units) -> String {
    let unit = units.iter().find(|(_, factor)| value > 0 && f64::from(value) % factor == 0.0);
    unit.map_or_else(|| value.to_string(), |(name, factor)| format!("{}{name}", f64::from(value) / factor))
}

pub(super) const fn on_off(value: bool) -> &'static str {
    if value { "on" } else { "off" }
}

pub(super) fn invalid_value(name: &str, text: &str) -> SqlError {
    error!(INVALID_PARAMETER_VALUE, "invalid value for parameter \"{name}\": \"{text}\"")
}

pub(super) fn unsupported_value(name: &str, text: &str) -> SqlError {
    SqlError::unsupported(format_args!("value \"{text}\" for parameter \"{name}\""))
}
