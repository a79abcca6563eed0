//! The types of setting: how their values are parsed and shown.

use std::time::Duration;

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::parse_bool;

use super::Settings;
use super::table::Definition;

/// The names of units with their sizes in milliseconds or bytes, from the largest to the smallest.
type Scale = &'static [(&'static str, f64)];

const TIMES: Scale = &[("d", 864e5), ("h", 36e5), ("min", 6e4), ("s", 1e3), ("ms", 1.0), ("us", 1e-3)];
const SIZES: Scale =
    &[("TB", 1_099_511_627_776.0), ("GB", 1_073_741_824.0), ("MB", 1_048_576.0), ("kB", 1024.0), ("B", 1.0)];
const KILOBYTES_MIN: i32 = 64;

/// The unit of a number that is given without one, and in which `pg_settings` shows it.
#[derive(Clone, Copy)]
pub(super) struct Unit {
    name: Option<&'static str>,
    size: f64,
    scale: Scale,
}

pub(super) const NONE: Unit = Unit { name: None, size: 1.0, scale: &[] };
pub(super) const BYTES: Unit = Unit { name: Some("B"), size: 1.0, scale: SIZES };
pub(super) const KILOBYTES: Unit = Unit { name: Some("kB"), size: 1024.0, scale: SIZES };
pub(super) const BLOCKS: Unit = Unit { name: Some("8kB"), size: 8192.0, scale: SIZES };
pub(super) const MEGABYTES: Unit = Unit { name: Some("MB"), size: 1_048_576.0, scale: SIZES };
pub(super) const MILLISECONDS: Unit = Unit { name: Some("ms"), size: 1.0, scale: TIMES };
pub(super) const SECONDS: Unit = Unit { name: Some("s"), size: 1e3, scale: TIMES };
pub(super) const MINUTES: Unit = Unit { name: Some("min"), size: 6e4, scale: TIMES };

impl Unit {
    /// Parses a number with an optional unit, and converts it to this one.
    fn parse(self, text: &str) -> Option<f64> {
        let text = text.trim();
        let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
        let name = &text[digits.len()..];
        let size = if name.is_empty() { self.size } else { self.scale.iter().find(|(known, _)| *known == name)?.1 };
        Some(digits.trim_end().parse::<f64>().ok()? * size / self.size).filter(|value| value.is_finite())
    }

    /// Shows a number in the largest unit that divides it.
    fn show(self, value: f64) -> String {
        let total = value * self.size;
        let unit = self.scale.iter().find(|(_, size)| value > 0.0 && (total / size).fract() == 0.0);
        unit.map_or_else(|| show_real(value), |(name, size)| format!("{}{name}", total / size))
    }
}

/// Shows a number with six significant digits, as C's `%g` does.
fn show_real(value: f64) -> String {
    let scientific = format!("{value:.5e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or_default();
    match exponent.parse::<i32>().unwrap_or(0) {
        -4..6 => scientific.parse().unwrap_or(value).to_string(),
        exponent => format!("{}e{exponent:+03}", digits.trim_end_matches('0').trim_end_matches('.')),
    }
}

/// The type of a setting, with the function that stores a parsed value.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    /// Cannot be changed.
    Fixed,
    /// PostgreSQL has other values, but Flotilla implements only the current one.
    Only,
    Bool(fn(&mut Settings, bool)),
    /// An integer between two inclusive bounds.
    Integer(i32, i32, fn(&mut Settings, i32)),
    /// Likewise, with a unit.
    Amount(Unit, i32, i32, fn(&mut Settings, i32)),
    /// Likewise, without an effect.
    Number(Unit, i32, i32),
    /// Likewise, with a fraction.
    Real(Unit, f64, f64),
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
    const fn unit(&self) -> Unit {
        match self {
            Self::Amount(unit, ..) | Self::Number(unit, ..) | Self::Real(unit, ..) => *unit,
            Self::Timeout(_) => MILLISECONDS,
            Self::Memory(_) | Self::Limit(_) => KILOBYTES,
            _ => NONE,
        }
    }

    pub(super) const fn unit_name(&self) -> Option<&'static str> {
        self.unit().name
    }

    const fn integer_bounds(&self) -> Option<(i32, i32)> {
        match *self {
            Self::Integer(min, max, _) | Self::Amount(_, min, max, _) | Self::Number(_, min, max) => Some((min, max)),
            Self::Timeout(_) => Some((0, i32::MAX)),
            Self::Memory(_) => Some((KILOBYTES_MIN, i32::MAX)),
            Self::Limit(_) => Some((-1, i32::MAX)),
            _ => None,
        }
    }

    /// Returns the lowest and the highest value of a number, as `pg_settings` shows them.
    pub(super) fn bounds(&self) -> Option<(String, String)> {
        match *self {
            Self::Real(_, min, max) => Some((show_real(min), show_real(max))),
            _ => self.integer_bounds().map(|(min, max)| (min.to_string(), max.to_string())),
        }
    }

    /// Converts a shown value such as `1s` to the form in `pg_settings`.
    pub(super) fn in_base_unit(&self, shown: &str) -> String {
        let number = self.unit_name().and_then(|_| self.unit().parse(shown));
        number.map_or_else(|| shown.to_owned(), |number| number.to_string())
    }
}

impl Definition {
    /// Returns the `vartype` in `pg_settings`.
    pub(super) fn type_name(&self) -> &'static str {
        match self.kind {
            Kind::Bool(_) => "bool",
            Kind::Real(..) => "real",
            Kind::Enum(..) => "enum",
            Kind::Fixed | Kind::Only if ["on", "off"].contains(&self.default) => "bool",
            Kind::Fixed | Kind::Only if self.default.parse::<i32>().is_ok() => "integer",
            Kind::Fixed | Kind::Only | Kind::Text(_) => "string",
            Kind::Integer(..)
            | Kind::Amount(..)
            | Kind::Number(..)
            | Kind::Timeout(_)
            | Kind::Memory(_)
            | Kind::Limit(_) => "integer",
        }
    }

    /// Checks a value, stores it in the typed field if there is one, and returns it as `SHOW` prints it.
    pub(super) fn apply(&self, settings: &mut Settings, text: &str) -> Result<String> {
        let name = self.name;
        let number = match self.kind {
            Kind::Fixed => return Err(error!(CANT_CHANGE_RUNTIME_PARAM, "parameter \"{name}\" cannot be changed")),
            Kind::Only => {
                let current = settings.value(self);
                let is_same_bool = parse_bool(text).is_some_and(|value| parse_bool(current) == Some(value));
                if !is_same_bool && !text.eq_ignore_ascii_case(current) && (text, current) != ("\"\"", "") {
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
                let find = |text: &str| values.iter().find(|value| value.eq_ignore_ascii_case(text));
                let Some(value) = find(text).or_else(|| find(on_off(parse_bool(text)?))) else {
                    let hint = format!("Available values: {}.", values.join(", "));
                    return Err(invalid_value(name, text).with_hint(hint));
                };
                store(settings, value);
                return Ok((*value).to_owned());
            }
            Kind::Text(store) => return store(settings, text),
            Kind::Real(unit, min, max) => {
                let value = unit.parse(text).ok_or_else(|| invalid_value(name, text))?;
                let is_valid = (min..=max).contains(&value);
                return if is_valid { Ok(unit.show(value)) } else { Err(self.out_of_range(&show_real(value))) };
            }
            Kind::Number(..) => self.integer(text)?,
            Kind::Integer(_, _, store) | Kind::Amount(_, _, _, store) => {
                self.integer(text).inspect(|value| store(settings, *value))?
            }
            Kind::Timeout(store) => self.integer(text).inspect(|value| {
                store(settings, (*value > 0).then(|| Duration::from_millis(value.unsigned_abs().into())));
            })?,
            Kind::Limit(store) => self.integer(text).inspect(|value| {
                store(settings, usize::try_from(*value).ok().map(|kilobytes| kilobytes.saturating_mul(1024)));
            })?,
            Kind::Memory(store) => self.integer(text).inspect(|value| {
                store(settings, (value.unsigned_abs() as usize).saturating_mul(1024));
            })?,
        };
        let unit = self.kind.unit();
        Ok(if unit.name.is_some() && number > 0 { unit.show(number.into()) } else { number.to_string() })
    }

    /// Parses a number, rounds it to the unit of the setting, and checks its range.
    fn integer(&self, text: &str) -> Result<i32> {
        let value = self.kind.unit().parse(text).map(f64::round_ties_even);
        let value = value.filter(|value| (f64::from(i32::MIN)..=f64::from(i32::MAX)).contains(value));
        let value = value.ok_or_else(|| invalid_value(self.name, text))? as i32;
        match self.kind.integer_bounds() {
            Some((min, max)) if !(min..=max).contains(&value) => Err(self.out_of_range(&value.to_string())),
            _ => Ok(value),
        }
    }

    fn out_of_range(&self, value: &str) -> SqlError {
        let (name, (min, max)) = (self.name, self.kind.bounds().unwrap_or_default());
        let unit = self.kind.unit_name().map(|unit| format!(" {unit}")).unwrap_or_default();
        let message = format!("{value}{unit} is outside the valid range for parameter \"{name}\" ({min} .. {max})");
        error!(INVALID_PARAMETER_VALUE, "{message}")
    }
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
