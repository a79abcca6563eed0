//! Type modifiers, such as the length of `varchar(20)`: their declaration, their names and their effect on values.
//!
//! Clients decode modifiers themselves, so the encoding is PostgreSQL's:
//!
//! | type                       | modifier                                    |
//! |----------------------------|---------------------------------------------|
//! | `varchar(n)`, `char(n)`    | `n + 4`                                     |
//! | `numeric(p, s)`            | `(p << 16 \| s) + 4`, with `s` in 11 bits   |
//! | `time(p)`, `timestamp(p)`  | `p`                                         |
//! | `interval fields(p)`       | `fields << 16 \| p`, with a bit for a field |

use std::fmt;
use std::sync::Arc;

use super::array::map_elements;
use super::{BaseType, Datum, FormatContext, Type, datetime};
use crate::error::{Result, SqlError, error};

/// The offset in the modifiers of strings and `numeric`.
const OFFSET: i32 = 4;
const LENGTH_MAX: i32 = 10 << 20;
const NUMERIC_PRECISION_MAX: i32 = 1000;
const NUMERIC_SCALE_BITS: u32 = 11;
/// Times have a resolution of microseconds. A larger precision is reduced to this one.
const TIME_PRECISION_MAX: i32 = 6;

const MONTH: i32 = 1 << 1;
const YEAR: i32 = 1 << 2;
const DAY: i32 = 1 << 3;
const HOUR: i32 = 1 << 10;
const MINUTE: i32 = 1 << 11;
const SECOND: i32 = 1 << 12;
const ALL_FIELDS: i32 = 0x7FFF;
const NO_PRECISION: i32 = 0xFFFF;

/// The sets of fields to which an interval may be restricted, and how they follow the name of the type.
const INTERVAL_FIELDS: [(i32, &str); 14] = [
    (ALL_FIELDS, ""),
    (YEAR, " year"),
    (MONTH, " month"),
    (DAY, " day"),
    (HOUR, " hour"),
    (MINUTE, " minute"),
    (SECOND, " second"),
    (YEAR | MONTH, " year to month"),
    (DAY | HOUR, " day to hour"),
    (DAY | HOUR | MINUTE, " day to minute"),
    (DAY | HOUR | MINUTE | SECOND, " day to second"),
    (HOUR | MINUTE, " hour to minute"),
    (HOUR | MINUTE | SECOND, " hour to second"),
    (MINUTE | SECOND, " minute to second"),
];

/// Returns `ty` with the modifiers of its declaration, such as `[8, 2]` for `numeric(8, 2)`, as the parser gives them.
pub fn with_modifiers(ty: Type, modifiers: &[i32]) -> Result<Type> {
    use BaseType as B;
    let modifier = match (ty.base, modifiers) {
        (_, []) => return Ok(ty),
        (B::Varchar, &[length]) => length_modifier("varchar", length)?,
        (B::Bpchar, &[length]) => length_modifier("char", length)?,
        (_, &[length]) if ty.is_bit() => super::bits::length_modifier(length)?,
        (B::Numeric, &[precision]) => numeric_modifier(precision, 0)?,
        (B::Numeric, &[precision, scale]) => numeric_modifier(precision, scale)?,
        (B::Numeric, _) => return Err(error!(INVALID_PARAMETER_VALUE, "invalid NUMERIC type modifier")),
        (B::Time | B::Timetz, &[precision]) => time_precision("TIME", precision)?,
        (B::Timestamp | B::Timestamptz, &[precision]) => time_precision("TIMESTAMP", precision)?,
        (B::Interval, &[ALL_FIELDS]) => -1,
        (B::Interval, &[fields]) => interval_modifier(fields, NO_PRECISION)?,
        (B::Interval, &[fields, precision]) => interval_modifier(fields, time_precision("INTERVAL", precision)?)?,
        (B::Varchar | B::Bpchar | B::Time | B::Timetz | B::Timestamp | B::Timestamptz | B::Interval, _) => {
            return Err(error!(INVALID_PARAMETER_VALUE, "invalid type modifier"));
        }
        _ => return Err(error!(SYNTAX_ERROR, "type modifier is not allowed for type \"{}\"", ty.base.info().name)),
    };
    Ok(Type { modifier, ..ty })
}

fn length_modifier(name: &str, length: i32) -> Result<i32> {
    match length {
        ..1 => Err(error!(INVALID_PARAMETER_VALUE, "length for type {name} must be at least 1")),
        1..=LENGTH_MAX => Ok(length + OFFSET),
        _ => Err(error!(INVALID_PARAMETER_VALUE, "length for type {name} cannot exceed {LENGTH_MAX}")),
    }
}

fn numeric_modifier(precision: i32, scale: i32) -> Result<i32> {
    const MAX: i32 = NUMERIC_PRECISION_MAX;
    if !(1..=MAX).contains(&precision) {
        return Err(error!(INVALID_PARAMETER_VALUE, "NUMERIC precision {precision} must be between 1 and {MAX}"));
    }
    if !(-MAX..=MAX).contains(&scale) {
        return Err(error!(INVALID_PARAMETER_VALUE, "NUMERIC scale {scale} must be between -{MAX} and {MAX}"));
    }
    Ok((precision << 16 | scale & ((1 << NUMERIC_SCALE_BITS) - 1)) + OFFSET)
}

/// Returns the precision and the scale in a modifier of `numeric`.
const fn precision_and_scale(modifier: i32) -> (i32, i32) {
    // Shifting the scale to the top and back extends its sign.
    const SHIFT: u32 = i32::BITS - NUMERIC_SCALE_BITS;
    ((modifier - OFFSET) >> 16, (modifier - OFFSET) << SHIFT >> SHIFT)
}

fn time_precision(name: &str, precision: i32) -> Result<i32> {
    if precision < 0 {
        return Err(error!(INVALID_PARAMETER_VALUE, "{name}({precision}) precision must not be negative"));
    }
    Ok(precision.min(TIME_PRECISION_MAX))
}

fn interval_modifier(fields: i32, precision: i32) -> Result<i32> {
    let invalid = || error!(INVALID_PARAMETER_VALUE, "invalid INTERVAL type modifier");
    interval_fields_name(fields).map(|_| fields << 16 | precision).ok_or_else(invalid)
}

fn interval_fields_name(fields: i32) -> Option<&'static str> {
    INTERVAL_FIELDS.iter().find(|(mask, _)| *mask == fields).map(|(_, name)| *name)
}

impl Type {
    /// Returns the declared length of `varchar(n)` or `char(n)`.
    pub fn declared_length(self) -> Option<i32> {
        let is_string = !self.is_array && matches!(self.base, BaseType::Varchar | BaseType::Bpchar);
        (is_string && self.modifier > OFFSET).then(|| self.modifier - OFFSET)
    }

    /// Returns the declared precision and scale of `numeric(p, s)`.
    pub(crate) fn declared_digits(self) -> Option<(i32, i32)> {
        (self.without_modifier() == Self::NUMERIC && self.modifier >= OFFSET)
            .then(|| precision_and_scale(self.modifier))
    }

    /// Returns the maximum size of a string in bytes, as `information_schema` reports it.
    pub fn octet_length(self) -> Option<i32> {
        const CHARACTER_BYTES_MAX: i32 = 4;
        let unlimited = matches!(self.without_modifier(), Self::TEXT | Self::VARCHAR | Self::BPCHAR).then_some(1 << 30);
        self.declared_length().map(|length| length.saturating_mul(CHARACTER_BYTES_MAX)).or(unlimited)
    }

    /// Returns the precision of a number type, the radix in which that counts, and the scale.
    pub fn numeric_format(self) -> Option<(Option<i32>, i32, Option<i32>)> {
        Some(match self.without_modifier() {
            Self::INT2 | Self::INT4 | Self::INT8 => (Some(i32::from(self.base.info().length) * 8), 2, Some(0)),
            Self::FLOAT4 => (Some(24), 2, None),
            Self::FLOAT8 => (Some(53), 2, None),
            Self::NUMERIC => {
                let (precision, scale) = self.declared_digits().unzip();
                (precision, 10, scale)
            }
            _ => return None,
        })
    }

    /// Returns the fields to which an interval is restricted, such as `DAY TO SECOND(3)`.
    pub fn interval_fields(self) -> Option<String> {
        self.to_string().strip_prefix("interval ").filter(|_| !self.is_array).map(str::to_ascii_uppercase)
    }

    /// Returns the number of fractional digits of the seconds, for a date, time or interval type.
    pub fn seconds_precision(self) -> Option<i32> {
        match self.base {
            _ if self.is_array => None,
            BaseType::Date => Some(0),
            BaseType::Time | BaseType::Timetz | BaseType::Timestamp | BaseType::Timestamptz | BaseType::Interval => {
                Some((self.modifier & NO_PRECISION).min(TIME_PRECISION_MAX))
            }
            _ => None,
        }
    }
}

pub(super) fn write_name(ty: Type, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let (name, modifier) = (ty.base.info().sql_name, ty.modifier);
    match ty.base {
        BaseType::Enum(id) => write!(f, "{id}")?,
        _ if modifier < 0 => f.write_str(name)?,
        BaseType::Varchar | BaseType::Bpchar if modifier > OFFSET => write!(f, "{name}({})", modifier - OFFSET)?,
        BaseType::Numeric if modifier >= OFFSET => {
            let (precision, scale) = precision_and_scale(modifier);
            write!(f, "{name}({precision},{scale})")?;
        }
        BaseType::Time => write!(f, "time({modifier}) without time zone")?,
        BaseType::Timetz => write!(f, "time({modifier}) with time zone")?,
        BaseType::Timestamp => write!(f, "timestamp({modifier}) without time zone")?,
        BaseType::Timestamptz => write!(f, "timestamp({modifier}) with time zone")?,
        BaseType::Interval => {
            write!(f, "{name}{}", interval_fields_name(modifier >> 16).unwrap_or(""))?;
            if modifier & NO_PRECISION != NO_PRECISION {
                write!(f, "({})", modifier & NO_PRECISION)?;
            }
        }
        _ => f.write_str(name)?,
    }
    if ty.is_array { f.write_str("[]") } else { Ok(()) }
}

/// Rounds, pads or checks a value of type `ty` as its modifier demands. Only an `explicit` cast may truncate a string.
pub(super) fn apply(value: Datum, ty: Type, explicit: bool, context: &dyn FormatContext) -> Result<Datum> {
    if ty.modifier < 0 {
        return Ok(value);
    }
    match value {
        Datum::Array(array) if ty.is_array => {
            map_elements(&array, context, |element| apply(element, Type { is_array: false, ..ty }, explicit, context))
        }
        Datum::Text(bits) if ty.is_bit() => super::bits::fit(&bits, ty.modifier.unsigned_abs() as usize, context),
        Datum::Text(text) if ty.base == BaseType::Varchar => fit_string(text, ty, explicit, context).map(Datum::Text),
        Datum::Bpchar(text) => fit_string(text, ty, explicit, context).map(Datum::Bpchar),
        Datum::Numeric(number) => {
            let (precision, scale) = precision_and_scale(ty.modifier);
            number.constrain(precision.into(), scale.into()).map(Datum::from)
        }
        Datum::Time(_) | Datum::TimeWithZone(_) | Datum::Timestamp(_) | Datum::Interval(_) => {
            datetime::apply_modifier(value, ty)
        }
        _ => Ok(value),
    }
}

/// Fits a string to `varchar(n)` or `char(n)`. Excess spaces are always dropped.
fn fit_string(text: Arc<str>, ty: Type, explicit: bool, context: &dyn FormatContext) -> Result<Arc<str>> {
    let length = usize::try_from(ty.modifier - OFFSET).map_err(SqlError::internal)?;
    if ty.base == BaseType::Varchar && text.len() <= length {
        return Ok(text);
    }
    match text.char_indices().nth(length) {
        Some((end, _)) if explicit || text[end..].bytes().all(|byte| byte == b' ') => Ok(text[..end].into()),
        Some(_) => Err(error!(STRING_DATA_RIGHT_TRUNCATION, "value too long for type {ty}")),
        None if ty.base == BaseType::Varchar => Ok(text),
        None => match length - text.chars().count() {
            0 => Ok(text),
            padding => {
                context.reserve_temporary(2 * (text.len() + padding))?;
                let padded = [&*text, &" ".repeat(padding)].concat();
                Ok(padded.into())
            }
        },
    }
}
