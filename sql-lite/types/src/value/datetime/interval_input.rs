//! The text input of intervals: PostgreSQL's, SQL's and ISO 8601's forms (PostgreSQL manual, section 8.5.4).

use super::input::{Invalid, Parsed};
use super::tokens::{Clock, Token, digits, split_fraction, take, tokenize};
use super::{DAY, Interval, Unit, fields, last_field};

/// Parses an interval. The type's `modifier` decides the unit of a final number that has none. If `has_one_sign` is
/// set, as in the SQL standard, a leading minus applies to all fields unless another one has a sign.
pub(super) fn parse(text: &str, modifier: i32, has_one_sign: bool) -> Parsed<Interval> {
    let sum = match text.strip_prefix('P') {
        Some(rest) => parse_iso(rest)?,
        None => parse_words(&text.to_ascii_lowercase(), modifier, has_one_sign)?,
    };
    let months = i128::from(sum.years) * 12 + i128::from(sum.months);
    Interval::checked(months, sum.days.into(), sum.micros.into()).map_err(Invalid::Other)
}

/// A whole part and a fraction, which have the same sign.
#[derive(Clone, Copy)]
struct Number(i128, f64);

impl Number {
    fn times(self, sign: i8) -> Self {
        Self(self.0 * i128::from(sign), self.1 * f64::from(sign))
    }
}

/// The sum of the quantities so far.
#[derive(Default)]
struct Sum {
    years: i32,
    months: i32,
    days: i32,
    micros: i64,
    /// One bit for each unit that has occurred.
    seen: u16,
}

/// Adds to a field. Both the amount and the result must fit.
fn add_to<T: Copy + Into<i128> + TryFrom<i128>>(field: &mut T, amount: i128) -> Parsed<()> {
    *field = T::try_from(amount).and(T::try_from((*field).into() + amount)).map_err(|_| Invalid::Field)?;
    Ok(())
}

impl Sum {
    /// Fails if one of `units` has occurred before.
    fn claim(&mut self, units: &[Unit]) -> Parsed<()> {
        let bits = units.iter().fold(0, |bits, unit| bits | 1 << *unit as u16);
        if self.seen & bits != 0 {
            return Err(Invalid::Syntax);
        }
        self.seen |= bits;
        Ok(())
    }

    /// Adds a number of units. A fraction of a year is rounded to months. Any other fraction becomes days and time.
    fn add(&mut self, Number(whole, fraction): Number, unit: Unit) -> Parsed<()> {
        match unit {
            Unit::Quarter => Err(Invalid::Syntax),
            Unit::Day | Unit::Week | Unit::Month => {
                let length = unit.micros() / DAY;
                if unit == Unit::Month {
                    add_to(&mut self.months, whole)?;
                } else {
                    add_to(&mut self.days, whole * i128::from(length))?;
                }
                let days = fraction * length as f64;
                add_to(&mut self.days, days as i128)?;
                self.add_micros(days.fract() * DAY as f64)
            }
            _ if unit < Unit::Day => {
                add_to(&mut self.micros, whole * i128::from(unit.micros()))?;
                self.add_micros(fraction * unit.micros() as f64)
            }
            _ => {
                let length = unit.months() / 12;
                add_to(&mut self.years, whole * i128::from(length))?;
                add_to(&mut self.months, (fraction * length as f64 * 12.0).round_ties_even() as i128)
            }
        }
    }

    /// Rounds halves towards zero.
    fn add_micros(&mut self, micros: f64) -> Parsed<()> {
        add_to(&mut self.micros, if micros.fract().abs() > 0.5 { micros.round() } else { micros.trunc() } as i128)
    }

    fn negate(self) -> Parsed<Self> {
        let mut negated = Self::default();
        add_to(&mut negated.years, -i128::from(self.years))?;
        add_to(&mut negated.months, -i128::from(self.months))?;
        add_to(&mut negated.days, -i128::from(self.days))?;
        add_to(&mut negated.micros, -i128::from(self.micros))?;
        Ok(negated)
    }
}

/// Parses forms such as `1 year 2 days 03:04 ago` and `1-2 3 4:05:06`.
fn parse_words(text: &str, modifier: i32, has_one_sign: bool) -> Parsed<Sum> {
    let tokens = tokenize(text)?;
    let is_all_negative = has_one_sign
        && matches!(&tokens[..], [Token::Signed(-1, _), rest @ ..]
            if !rest.iter().any(|token| matches!(token, Token::Signed(..))));
    let is_minute_to_second = fields(modifier).eq([Unit::Second, Unit::Minute]);
    let (mut sum, mut is_negated) = (Sum::default(), false);
    // What follows a number decides its unit, so the tokens are read backwards. A number before hours counts days.
    let mut next_unit = Some(last_field(modifier));
    for token in tokens.into_iter().rev() {
        let (sign, text) = match token {
            Token::Signed(sign, text) => (sign, text),
            Token::Number(text) | Token::Clock(text) | Token::Compound(text) => {
                (if is_all_negative { -1 } else { 1 }, text)
            }
            Token::NegativeInfinity => return Err(Invalid::Syntax),
            Token::Word(word) => {
                is_negated |= word == "ago";
                next_unit = if word == "ago" { None } else { Some(Unit::parse(word).ok_or(Invalid::Syntax)?) };
                continue;
            }
        };
        if text.contains(':') {
            // As in PostgreSQL, a time replaces the fraction of a day that comes after it.
            sum.micros = 0;
            let clock = Clock::parse(text, is_minute_to_second);
            // PostgreSQL reports an invalid time with a sign as a malformed number.
            let clock = if matches!(token, Token::Signed(..)) { clock.map_err(|_| Invalid::Syntax) } else { clock };
            add_to(&mut sum.micros, i128::from(sign) * clock?.total_micros())?;
            sum.claim(&[Unit::Hour, Unit::Minute, Unit::Second, Unit::Millisecond, Unit::Microsecond])?;
            next_unit = Some(Unit::Day);
            continue;
        }
        let (number, unit) = match text.split_once('-') {
            Some((years, months)) => (years_and_months(years, months)?, Unit::Month),
            None => (plain_number(text)?, next_unit.ok_or(Invalid::Syntax)?),
        };
        sum.add(number.times(sign), unit)?;
        let has_fractional_seconds = unit == Unit::Second && number.1 != 0.0;
        sum.claim(&[unit, Unit::Millisecond, Unit::Microsecond][..if has_fractional_seconds { 3 } else { 1 }])?;
        next_unit = Some(if unit == Unit::Hour { Unit::Day } else { unit });
    }
    match sum.seen {
        0 => Err(Invalid::Syntax),
        _ if is_negated => sum.negate(),
        _ => Ok(sum),
    }
}

fn plain_number(text: &str) -> Parsed<Number> {
    let (whole, fraction) = split_fraction(text)?;
    Ok(Number(digits::<i64>(whole)?.into(), fraction))
}

/// Returns the number of months in `years-months`.
fn years_and_months(years: &str, months: &str) -> Parsed<Number> {
    let years = digits::<i64>(years)?;
    let mut rest = months.strip_prefix('-').unwrap_or(months);
    match digits::<i32>(take(&mut rest, |byte| byte.is_ascii_digit()))? {
        count if count > 11 || (count > 0 && months.starts_with('-')) => Err(Invalid::Field),
        count if rest.is_empty() && months != "-" => Ok(Number(i128::from(years) * 12 + i128::from(count), 0.0)),
        _ => Err(Invalid::Syntax),
    }
}

/// Parses what follows the `P` of `P1Y2M3DT4H5M6S`, `P0001-02-03T04:05:06` or `P00010203T040506`.
fn parse_iso(text: &str) -> Parsed<Sum> {
    const DATE: [(char, Unit); 4] = [('Y', Unit::Year), ('M', Unit::Month), ('D', Unit::Day), ('W', Unit::Week)];
    const TIME: [(char, Unit); 3] = [('H', Unit::Hour), ('M', Unit::Minute), ('S', Unit::Second)];
    // A time without designators ends the text.
    let is_continued =
        text.split_inclusive('T').skip(1).any(|time| time.strip_suffix('T').is_some_and(lacks_designators));
    if text.is_empty() || is_continued {
        return Err(Invalid::Syntax);
    }
    let mut sum = Sum::default();
    for (position, part) in text.split('T').enumerate() {
        let (units, separator) = if position == 0 { (&DATE[..], '-') } else { (&TIME[..], ':') };
        add_iso_part(&mut sum, part, separator, units)?;
    }
    Ok(sum)
}

fn lacks_designators(part: &str) -> bool {
    part.ends_with(|c: char| c.is_ascii_digit() || c == '.')
}

/// Adds numbers that have designators, or else stand for the first three `units`. Those are joined by `separator`, or
/// written as one number in the basic format.
fn add_iso_part(sum: &mut Sum, part: &str, separator: char, units: &[(char, Unit)]) -> Parsed<()> {
    let mut text = part;
    if !lacks_designators(part) {
        while !text.is_empty() {
            let number = take_iso_number(&mut text)?;
            let (_, unit) = units.iter().find(|(letter, _)| text.starts_with(*letter)).ok_or(Invalid::Syntax)?;
            sum.add(number, *unit)?;
            text = &text[1..];
        }
        return Ok(());
    }
    let (basic_width, fraction_unit) = if separator == '-' { (8, Unit::Day) } else { (6, Unit::Microsecond) };
    let first @ Number(whole, fraction) = take_iso_number(&mut text)?;
    if text.is_empty() && part.trim_start_matches('-').bytes().take_while(u8::is_ascii_digit).count() == basic_width {
        for (count, (_, unit)) in [whole / 10_000, whole / 100 % 100, whole % 100].into_iter().zip(units) {
            sum.add(Number(count, 0.0), *unit)?;
        }
        return sum.add(Number(0, fraction), fraction_unit);
    }
    sum.add(first, units[0].1)?;
    for (_, unit) in &units[1..3] {
        let Some(rest) = text.strip_prefix(separator) else { break };
        text = rest;
        sum.add(take_iso_number(&mut text)?, *unit)?;
    }
    if text.is_empty() { Ok(()) } else { Err(Invalid::Syntax) }
}

/// Removes a floating-point number, which may have a minus sign and an exponent.
fn take_iso_number(text: &mut &str) -> Parsed<Number> {
    let mut rest = text.strip_prefix('-').unwrap_or(text);
    take(&mut rest, |byte| byte.is_ascii_digit() || byte == b'.');
    if let Some(exponent) = rest.strip_prefix(['e', 'E']) {
        rest = exponent.strip_prefix(['+', '-']).unwrap_or(exponent);
        take(&mut rest, |byte| byte.is_ascii_digit());
    }
    let value = text[..text.len() - rest.len()].parse::<f64>().ok().filter(|value| value.is_finite());
    *text = rest;
    match value.ok_or(Invalid::Syntax)? {
        // Larger numbers have no exact fraction.
        value if value.abs() > 1e15 => Err(Invalid::Field),
        value => Ok(Number(value as i128, value.fract())),
    }
}
